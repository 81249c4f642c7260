"""The app as a module's attribute. `BIND_ON` names the signals on which its sessions get their engine."""

import os

from celery import signals

from tests.worker.spawning.factory import bind_sessions, create_app

app = create_app()

for name in os.environ.get("BIND_ON", "").split():
    getattr(signals, name).connect(bind_sessions)

if os.environ.get("AS_ON_MACOS"):
    from harness.worker.sidecars import supervisor

    supervisor.IS_FORK_SAFE = False
