"""`make compat`: install the package next to pinned versions and run real workers on them."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import click

from harness.dev.postgres import Postgres
from tests.compat.versions.lanes import EXTRAS, LANES, ROOT, build_upstream_lane
from tests.rigs.servers import end_on_sigterm

#: `upstream` runs only on request, because it ignores the package's version caps.
ALL_LANES = LANES | {"upstream": build_upstream_lane()}
CACHE = ROOT / ".venv-compat"
TEST_TOOLS = (
    "aio-pika",
    "aiohttp",
    "asyncpg",
    "celery-once",
    "django",
    "eventlet",
    "flask-sqlalchemy",
    "sqlmodel",
    "gevent",
    "httpx",
    "hypothesis",
    "msgpack",
    "nats-py",
    "playwright",
    "psutil",
    "psycopg[binary,pool]",
    "pytest-timeout",
    "rich",
    "six",  # celery-once imports it without declaring it
    "typeguard",
    "uvloop",
    "wrapt",
    "zope.sqlalchemy",
)
SHORT = (
    "tests/compat/versions",
    "tests/test_specification.py",
    "tests/ops/checks/test_private_names.py",
    "tests/ops/console/endpoints/test_api.py",
    "tests/transaction/test_conformance.py::TestDjangoPsycopg::test_retry_and_replay_resume_from_checkpoint",
    "tests/transaction/test_conformance.py::TestFactoryPsycopg2::test_retry_and_replay_resume_from_checkpoint",
    "tests/worker/test_outcomes.py::test_every_outcome_is_recorded",
    "tests/canvas/test_resending.py",
)
LONG = (
    "tests/jobs/test_inject_into_call.py",
    "tests/failures/test_classify.py",
    "tests/db",
    "tests/transaction",
    "tests/jobs/test_option_objects.py",
    "tests/jobs/test_wrappers.py",
    "tests/features/tracking",
    "tests/brokers/test_redis_heartbeats.py",
    *(f"tests/canvas/test_{name}.py" for name in ("canvas", "map", "outages")),
    "tests/features/bundles/test_bundles.py",
    "tests/worker/test_pauses.py",
    *(f"tests/worker/guarantees/test_{name}.py" for name in ("kills", "shutdown")),
    "tests/transport",
    # Some lanes have sentry-sdk 2, and others 3.
    "tests/brokers/test_sentry_first.py",
    "tests/canvas/test_sentry_redis.py",
    "tests/features/bundles/test_bundles_in_production.py"
    "::test_sentry_error_from_a_shared_transaction_has_the_jobs_own_breadcrumbs",
    "tests/ops/console/test_hidden_values.py::test_names_that_sentry_scrubs_are_masked",
    "tests/worker/pool/test_sentry_broker.py",
    "tests/worker/pool/test_observers.py::test_sentry_has_one_event_per_dead_letter",
    "tests/observe/test_tracers.py::test_background_work_adds_no_traces[sentry-prefork-job]",
)
#: Given a folder and a test inside it, pytest 8.0 runs only that test.
FULL = (*(path for path in SHORT if not path.startswith(LONG)), *LONG)


class Unavailable(Exception):
    """This machine lacks the lane's PostgreSQL."""


def run(*command, **options):
    return subprocess.run(command, cwd=ROOT, check=True, text=True, **options)


def provision(package, version):
    """Install a program from conda-forge and return its bin directory."""
    prefix = CACHE / f"{package}-{version}"
    if not (prefix / "bin").exists():
        command = ["micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", f"{package}={version}"]
        if not shutil.which("micromamba") or subprocess.run(command).returncode:
            raise Unavailable(f"install {package} {version}, or micromamba to fetch it")
    return prefix / "bin"


def find_postgres(version):
    system = Path(f"/usr/lib/postgresql/{version}/bin")
    return system if (system / "initdb").exists() else provision("postgresql", version)


def install(name):
    """Install the lane's pins, then the package, and check that the package changed none of them."""
    lane, python = ALL_LANES[name], CACHE / name / "bin" / "python"
    run(ROOT / ".ci" / "make_venv", CACHE / name, env=os.environ | {"PYTHON": sys.executable})
    pip = (python, "-m", "pip", "--disable-pip-version-check")

    def list_installed():
        listed = run(*pip, "list", "--format=json", "--exclude-editable", stdout=subprocess.PIPE).stdout
        return {f"{package['name']}=={package['version']}" for package in json.loads(listed)}

    if name == "upstream":
        tools = (*TEST_TOOLS, "boto3")  # or the private names of kombu's SQS transport go unchecked
        run(*pip, "install", "--quiet", "--no-compile", *tools, "--editable", f".[{','.join(EXTRAS)}]")
        for pin in lane.pins:  # one at a time, so that no library's cap holds back another
            run(*pip, "install", "--quiet", "--no-compile", "--no-warn-conflicts", pin)
        run(*pip, "install", "--quiet", "--no-compile", "--no-deps", "--force-reinstall", *lane.pins)
        return python
    run(*pip, "install", "--quiet", "--no-compile", *lane.pins, *TEST_TOOLS)
    before = list_installed()
    run(*pip, "install", "--quiet", "--no-compile", "--editable", f".[{','.join(EXTRAS)}]")
    if replaced := before - list_installed():
        raise click.ClickException(f"Installing the package into lane {name} replaced {', '.join(sorted(replaced))}.")
    return python


def run_lane(name, arguments):
    environment = dict(os.environ)
    with ExitStack() as stack:
        python = install(name)
        if version := ALL_LANES[name].postgres:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            server = stack.enter_context(Postgres(folder, fsync=False, binaries=find_postgres(version)))
            environment["HARNESS_TEST_DATABASE_URL"] = server.url
        # Old releases trigger each other's deprecation warnings.
        run(python, "-m", "pytest", "-q", "-Wignore", "-p", "no:cacheprovider", *arguments, env=environment)


@click.command()
@click.argument("lanes", nargs=-1, type=click.Choice(list(ALL_LANES)))
@click.option("--short", is_flag=True, help="Run only the short selection, on Redis.")
def main(lanes, short):
    """Test the given lanes, or all of them."""
    end_on_sigterm()
    results = {}
    for name in lanes or LANES:
        click.echo(f"== {name}: {ALL_LANES[name]}")
        try:
            run_lane(name, (*SHORT, "-m", "not rabbitmq") if short else FULL)
            results[name] = "passed"
        except Unavailable as error:
            results[name] = f"not run: {error}"
        except subprocess.CalledProcessError:
            results[name] = "FAILED"
    for name, result in results.items():
        click.echo(f"{name:24}{result}")
    outcomes = set(results.values())
    sys.exit("FAILED" in outcomes or "passed" not in outcomes)


if __name__ == "__main__":
    main()
