"""`once()`: a write that commits once in a job that is not atomic."""
