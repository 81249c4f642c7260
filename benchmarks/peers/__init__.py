"""The benchmark job on other queues. Each module defines a worker, and sends jobs when run as a script.

They run in their own virtual environment, without the harness. See requirements.txt.
"""
