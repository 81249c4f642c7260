"""The work of the child processes of a job."""
