"""The broker queues of a service."""

from contextlib import suppress

from harness.runtime import Runtime


def get_queue_names(harness: Runtime) -> list[str]:
    """Return the queues that the app declares or routes its tasks to."""
    app = harness.app
    names = set(app.amqp.queues)
    for task in list(app.tasks.values()):
        with suppress(Exception):  # a custom router may need the arguments
            queue = app.amqp.router.route(dict(task._get_exec_options()), task.name, task_type=task)["queue"]
            names.add(getattr(queue, "name", queue))
    return sorted(names)
