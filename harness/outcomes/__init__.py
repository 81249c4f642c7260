"""Define a delivery's outcomes, their events and counts, and a job's state."""
