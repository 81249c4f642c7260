"""The adviser behind `harness adopt`: observe tracked tasks, and recommend which to turn into jobs."""
