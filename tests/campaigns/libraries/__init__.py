"""Run popular libraries in their ordinary way, as a plain task and as a job."""
