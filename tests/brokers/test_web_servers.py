"""Send from the workers of real web servers, which fork after the application has connected."""

import json
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

from tests.campaigns.failover.servers import mock_sqs, sqs_options
from tests.rigs.workers import ROOT, State, client

APP = "tests.rigs.apps.web:application"
#: The arguments of each server. `{}` is the descriptor of its listening socket.
SERVERS = {
    "uwsgi": f"--master --processes 3 --threads 2 --need-app --http-socket fd://{{}} --module {APP}",
    "gunicorn": f"--preload --workers 3 --threads 2 --timeout 0 --bind fd://{{}} {APP}",
}
NAMES = [str(number) for number in range(18)]


@contextmanager
def serve(server, environment, log):
    """Run a server, and yield a function that requests a path."""
    with socket.create_server(("127.0.0.1", 0)) as listener, log.open("wb") as output:
        command = [Path(sys.executable).with_name(server), *SERVERS[server].format(listener.fileno()).split()]
        process = subprocess.Popen(
            command,
            cwd=ROOT,
            env=os.environ | environment | dict.fromkeys(("HOME", "XDG_RUNTIME_DIR"), str(log.parent)),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
        port = listener.getsockname()[1]

    def get(path):
        with build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port}/{path}", timeout=120) as response:
            return json.load(response)

    try:
        yield get
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print(log.read_text(errors="replace")[-3000:])


def take_messages(url, options):
    with client(url) as app:
        app.conf.broker_transport_options = options
        with app.connection_for_read() as connection:
            while message := connection.default_channel.basic_get("celery", no_ack=True):
                yield message.headers["id"]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # of the SQS mock
@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.parametrize(
    ("broker", "first"),
    [
        ("harness", "send"),
        ("harness", "enqueue"),
        pytest.param("redis", "status", marks=pytest.mark.redis),
        pytest.param("rabbitmq", "send", marks=pytest.mark.rabbitmq),
        ("sqs", "send"),
    ],
)
def test_forked_workers_use_their_own_connections(server, broker, first, database, request, tmp_path):
    with ExitStack() as stack:
        options = sqs_options(30) if broker == "sqs" else {}
        if broker == "sqs":
            url = stack.enter_context(mock_sqs())
        else:
            url = "harness://" if broker == "harness" else request.getfixturevalue(f"{broker}_url")
        environment = {"BROKER_URL": url, "TRANSPORT_OPTIONS": json.dumps(options)}
        environment |= {"HARNESS_DATABASE_URL": database, "FIRST": first}
        with serve(server, environment, tmp_path / "log") as get, ThreadPoolExecutor(6) as threads:
            answers = list(threads.map(get, NAMES))

        for answer, parent in answers:
            assert answer["opened_by"] == answer["pid"] != parent["pid"]
            assert answer["backend"] != parent["backend"]
            assert answer["state"] == parent["state"] == "waiting"
        state = stack.enter_context(closing(State(database)))
        stored = [
            job_id for (job_id,) in state.sql("SELECT convert_from(headers, 'UTF8')::json ->> 'id' FROM core.inbox")
        ]
        stored += [] if broker == "harness" else take_messages(url, options)
        sent = [f"{kind}-{name}" for kind in ("plain", "job", "enqueued") for name in ("parent", *NAMES)]
        assert sorted(stored) == sorted(sent)
