"""The names that running jobs hold, such as locks and slots, and the jobs that wait for them."""
