"""The standard app, whose worker receives SIGQUIT in the middle of an AMQP frame."""

import os
import signal

from celery.signals import worker_ready

from tests.rigs.apps.standard import app

__all__ = ["app"]


@worker_ready.connect
def interrupt_next_frame(sender, **_):
    transport = sender.connection.connection.transport
    name = {"read": "_quick_recv", "write": "_write"}[os.environ["INTERRUPTED_CALL"]]
    call = getattr(transport, name)

    def call_and_quit(*args):
        result = call(*args)
        setattr(transport, name, call)
        signal.raise_signal(signal.SIGQUIT)
        return result

    setattr(transport, name, call_and_quit)
