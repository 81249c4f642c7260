"""Run a job once for each fault on a real worker, and compare what it leaves behind with an undisturbed run.

In the test's process:

- `rehearse` checks two undisturbed runs, and then tries each fault that `faults` derives from their steps.
- `sent` finds the jobs that those runs have sent, which get faults too.
- `runs` sends the job, sees its fault through and observes the result. `watched` follows one job to its end and replays
  its dead letter. `backlog` tells them what is still in progress.
- `report` has the records and their text, and `remedies` the advice. `direction` tells a loss from a repeat.

In the worker, which `Worker.rehearse` restarts for the purpose:

- `handlers` follows each call of the handler, and injects the planned fault.
- `statements` tells it of Django's and SQLAlchemy's statements and commits, and `places` where they come from.
- `messages` reports each message that is sent, received and settled.

The two sides share only a folder: `journal` has the worker's events, and `steps` the test's instructions.

Only the value that the test observes decides whether a fault has done harm. The stack names the places in the report.
"""
