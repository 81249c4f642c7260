"""`status=True`: the stored start, progress and result of a run."""
