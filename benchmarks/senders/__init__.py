"""Race requests that write, send and then commit against their own tasks."""
