"""The commands for waiting, running and finished jobs."""
