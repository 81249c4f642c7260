"""The SQL for a job that is running: claims, checkpoints, requests to stop and suspects."""
