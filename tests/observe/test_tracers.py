"""The harness's background work adds no traces, and a task's own queries stay in its trace."""

import json
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import msgpack
import pytest
from celery import Celery

from tests.rigs.workers import Worker, until

pytestmark = pytest.mark.slow
#: Installed apart, because its pytest plugin would start a tracer in every test run.
DDTRACE = ("ddtrace==4.18.1", "ddtrace-internal==0.6.1", "bytecode==0.19.3", "envier==0.6.1")
#: Turns off everything but tracing.
DATADOG = {
    f"DD_{name}_ENABLED": "false"
    for name in ("INSTRUMENTATION_TELEMETRY", "REMOTE_CONFIGURATION", "CRASHTRACKING", "TRACE_STATS_COMPUTATION")
}
#: What Celery's consumer sends to Redis, with or without the harness.
CONSUMER_COMMANDS = {
    "PING",
    "PUBLISH",
    "SADD",
    "LLEN",
    "SET",
    "ZRANGE",
    "ZREVRANGEBYSCORE",
    "SCRIPT",
    "EVALSHA",
    "ZADD",
    "HDEL",
}


@pytest.fixture(scope="session")
def ddtrace_folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("ddtrace")
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile", "--target", folder]
    subprocess.run([*pip, *DDTRACE], check=True, capture_output=True)
    return folder


@pytest.fixture
def datadog(ddtrace_folder, tmp_path):
    """Return the environment of `ddtrace-run`, for an agent that writes the spans that it receives to a file."""

    class Agent(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            traces = msgpack.unpackb(body, strict_map_key=False) if self.path == "/v0.4/traces" else []
            with (tmp_path / "spans").open("a") as file:
                for span in (span for trace in traces for span in trace):
                    print(
                        json.dumps({"trace": span["trace_id"], "name": span["name"], "text": span["resource"]}),
                        file=file,
                    )
            self.send_response(200)
            self.send_header("Content-Length", "2")
            self.end_headers()
            self.wfile.write(b"{}")

        do_GET = do_PUT = do_POST

        def log_message(self, *_): ...

    with ThreadingHTTPServer(("127.0.0.1", 0), Agent) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield DATADOG | {
            "PYTHONPATH": os.pathsep.join(map(str, (ddtrace_folder / "ddtrace" / "bootstrap", ddtrace_folder))),
            "DD_TRACE_AGENT_URL": f"http://127.0.0.1:{server.server_port}",
            "DD_DOGSTATSD_URL": f"unix://{tmp_path}/statsd",
            "DD_TRACE_API_VERSION": "v0.4",
        }
        server.shutdown()


@pytest.mark.parametrize(
    ("tracer", "pool", "has_job"),
    [
        ("datadog", "prefork", ""),
        ("datadog", "prefork", "job"),
        ("datadog", "gevent", ""),
        ("opentelemetry", "prefork", "job"),
        ("opentelemetry", "gevent", ""),
        ("sentry", "prefork", "job"),
        ("sentry-stream", "prefork", ""),
    ],
)
def test_background_work_adds_no_traces(request, redis_url, database, state, tmp_path, tracer, pool, has_job):
    file = tmp_path / "spans"
    file.touch()
    environment = {"TRACER": tracer, "SPANS": str(file), "HAS_JOB": has_job}
    environment |= request.getfixturevalue("datadog") if tracer == "datadog" else {}
    worker = Worker(redis_url, database, tmp_path / "log", concurrency=1, options=["-P", pool], environment=environment)
    worker.app = "tests.observe.idle_traced_app"

    def read():
        return [json.loads(line) for line in file.read_text().split("\n")[:-1]]

    def run_task(number):
        """Run a task, and wait for its trace and its record. The history is written every five seconds."""
        sender.send_task("plain")
        until(lambda: len({span["trace"] for span in read() if "own query" in span["text"]}) == number, 90)
        until(lambda: len(state.sql("SELECT FROM core.run_batches")) >= number, 90)

    try:
        worker.start()
        with Celery(broker=redis_url, set_as_current=False) as sender:
            run_task(1)
            run_task(2)
    finally:
        worker.kill()
    spans = read()
    tasks = {span["trace"] for span in spans if span["name"] in ("celery.run", "run/plain", "plain")}
    assert {span["trace"] for span in spans if "own query" in span["text"]} <= tasks
    others = {(span["text"] or span["name"]).split()[0] for span in spans if span["trace"] not in tasks}
    assert others <= CONSUMER_COMMANDS
    if tracer == "datadog":
        assert {span["name"] for span in spans if "commit" in span["name"]} == {"postgres.connection.commit"}


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
@pytest.mark.parametrize("tracer", ["datadog", "opentelemetry", "sentry"])
def test_async_job_commits_once_and_is_traced(request, redis_url, database, state, tmp_path, tracer, driver):
    file = tmp_path / "spans"
    file.touch()
    environment = {"TRACER": tracer, "SPANS": str(file), "HAS_JOB": "", "ASYNC_DRIVER": driver}
    environment |= request.getfixturevalue("datadog") if tracer == "datadog" else {}
    worker = Worker(redis_url, database, tmp_path / "log", concurrency=1, environment=environment)
    worker.app = "tests.observe.idle_traced_app"

    def find_traces(is_wanted):
        return {span["trace"] for span in map(json.loads, file.read_text().split("\n")[:-1]) if is_wanted(span)}

    def count_traced_jobs():
        tasks = find_traces(lambda span: span["name"] in ("celery.run", "run/async", "async"))
        return len(tasks & find_traces(lambda span: "INSERT INTO ledger" in span["text"]))

    try:
        worker.start()
        with Celery(broker=redis_url, set_as_current=False) as sender:
            for job_id in ("first", "first", "second"):
                sender.send_task("async", task_id=job_id)
        until(lambda: count_traced_jobs() == 2 or worker.has_logged("Error"), 90)
    finally:
        worker.kill()
    assert "Error" not in worker.text()
    assert len(state.sql("SELECT FROM ledger")) == 2
