"""The routes of the HTTP API. Start with `api`."""
