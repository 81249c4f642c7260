"""Share connections between threads and event loops, and close the idle ones."""
