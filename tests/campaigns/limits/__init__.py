"""`make limits`: unique jobs and limits on real workers."""
