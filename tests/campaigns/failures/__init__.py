"""Run the scenarios known to lose or duplicate a task, and report each outcome.

`scenarios` defines the cases, `lanes` runs them, `count` tallies the results and `report` formats them.
"""
