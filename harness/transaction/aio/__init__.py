"""Facts about an async handler's asyncio tasks. What is inferred from them is in `guesses`."""
