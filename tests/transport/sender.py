"""A web process that sends tasks inside and outside a transaction, and prints what becomes of each."""

from contextlib import contextmanager

from harness.transaction import second_connection
from tests.rigs.apps.adapters import get_adapter
from tests.rigs.apps.standard import app, harness


@contextmanager
def open_transaction():
    if get_adapter() == "django":
        from django.db import connection, transaction

        with transaction.atomic():
            connection.cursor().execute("SELECT 1")
            yield
    else:
        with harness.settings.sessions.begin() as connection:
            connection.exec_driver_sql("SELECT 1")
            yield


def send():
    try:
        app.send_task("plain", [1])
    except second_connection.NoSecondConnection as error:
        print(error)
    else:
        print("sent")


if __name__ == "__main__":
    second_connection.TIMEOUT = 0.5
    for _ in ("a new connection", "an open one"):
        with open_transaction():
            send()
        send()
