"""The commands that check a service and run its processes."""
