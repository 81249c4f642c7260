"""Flush the session of an `async def` handler. Its soft time limit and its asyncio tasks are in `guesses`."""
