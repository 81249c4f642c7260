"""Run a job once for each fault on a real worker, and compare what it leaves behind with an undisturbed run.

In the test's process:

- `rehearse` checks two undisturbed runs, and then tries each fault that `faults` derives from their steps.
- `runs` sends the job, replays its dead letter and observes the result. `backlog` tells it what is still in progress.
- `report` has the records and their text, and `remedies` the advice.

In the worker, which `Worker.rehearse` restarts for the purpose:

- `handlers` follows each call of the handler, and injects the planned fault.
- `statements` tells it of Django's and SQLAlchemy's statements and commits, and `places` where they come from.
- `messages` reports each message that is sent, received and settled.

The two sides share only a folder: `journal` has the worker's events, and `steps` the test's instructions.

Only the value that the test observes decides whether a fault has done harm. The stack names the places in the report.
"""
