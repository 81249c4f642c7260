"""The harness's own connections, the guard on their statements, and error classification."""
