"""`harness adopt`: observe tracked tasks, and report what they did and what to do next."""
