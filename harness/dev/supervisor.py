"""`celery -A app harness dev`: run an app's servers and processes in the foreground until Ctrl-C."""

import os
import shlex
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from importlib import util
from pathlib import Path
from urllib.parse import urlsplit

from harness.brokers.postgresql import is_postgresql_url
from harness.core.errors import ConfigError
from harness.db.urls import with_driver
from harness.dev import app_connection
from harness.dev.edits import EditWatcher, find_source_folders
from harness.dev.environment import (
    APP_DATABASE,
    BROKER,
    DATABASE,
    FOLDER,
    RESULTS,
    EnvFile,
    configured,
    describe_origin,
    get_harness,
    without_password,
)
from harness.dev.flower import Flower
from harness.dev.postgres import Postgres
from harness.dev.process import ServiceError, port_is_free
from harness.dev.program import Program, echo
from harness.dev.server import Service, lock_folder, write_secret
from harness.dev.valkey import Valkey
from harness.ops.console.packages import find_missing

#: Seconds to wait for a program to become ready.
_READY_TIMEOUT = 60.0
#: The console's preferred port.
_CONSOLE_PORT = 8100
#: The programs that run the application's code, which `--reload` restarts.
_RELOADED = ("worker", "beat", "console")


class _Stopped(Exception):
    """A stop signal arrived during startup or a reload."""


@dataclass
class DevRun:
    """One run of PostgreSQL, a broker, a worker, beat, the console and Flower.

    Attributes:
        app_name: The app, as passed to `celery -A`.
        data: The folder for server data and state.
        pool_size: The worker's concurrency.
        console: Whether to run the console. None runs it if it is installed.
        flower: Whether to run Flower. None runs it if it is installed.
        on_configured: Use the servers from the environment or the app's configuration instead of embedded ones.
        reload: Restart the worker, beat and the console when a Python file changes.
        queues: The worker's `--queues`.
        loglevel: The log level of the worker and beat, in capitals.
    """

    app_name: str
    data: Path
    pool_size: int = 2
    console: bool | None = None
    flower: bool | None = None
    on_configured: bool = False
    reload: bool = False
    queues: str | None = None
    loglevel: str = "INFO"

    def __post_init__(self) -> None:
        self.data = self.data.absolute()
        if self.console is None:
            self.console = not find_missing()
        if self.flower is None:
            self.flower = util.find_spec("flower") is not None
        self._env = dict(os.environ)
        self._env_file = EnvFile(self.data)
        self._signals = 0
        self._services: list[Service] = []
        self._programs: list[Program] = []
        self._console_port = _CONSOLE_PORT
        self._has_broker = True
        self._edits: EditWatcher | None = None
        #: Identifies the servers that the app used before any edit.
        self._servers_digest = ""

    def run(self) -> int:
        """Run until a signal arrives, and return the exit code: 0 after a signal, 1 if a component failed."""
        with ExitStack() as stack:
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                previous = signal.signal(number, self._count_signal)
                stack.callback(signal.signal, number, previous)
            try:
                stack.enter_context(lock_folder(self.data))
                stack.callback(self._stop)
                self._start_servers()
                if self.reload:
                    self._prepare_reloading()
                self._migrate()
                self._start_programs()
                return self._watch()
            except _Stopped:
                return 0
            except ServiceError as error:
                echo("dev", f"error: {error}")
                return 1

    def _count_signal(self, *_: object) -> None:
        self._signals += 1

    def _check_stop(self) -> None:
        if self._signals:
            raise _Stopped

    def _start_servers(self) -> None:
        self._env_file.forget(self._env)
        _print_status("data", f"{_short(self.data)}  (embedded servers, beat and Flower state)")
        found = configured(self.app_name)
        redirects_app = found.uses_app_connection and not self.on_configured
        database, broker = (found.database, found.broker) if self.on_configured else (None, None)
        if database is None:
            self._start_server(postgres := Postgres(self.data / "postgres"))
            _print_status("", _prepare_psql(postgres))
            self._env[DATABASE] = with_driver(postgres.url).render_as_string(hide_password=False)
            if redirects_app:
                self._redirect_app(postgres.url, found.database or "")
        else:
            origin = f"from {found.database_origin}" if found.database_origin else describe_origin(DATABASE)
            _print_status("postgres", f"{origin}, {without_password(database)}  (will be migrated)")
        valkey = None
        self._has_broker = not is_postgresql_url(found.broker)
        if not self._has_broker:
            _print_status("broker", "none: the queues are in PostgreSQL")
        elif broker is None:
            self._start_server(valkey := Valkey(self.data / "valkey"))
            self._env |= dict.fromkeys((BROKER, *found.broker_overrides), valkey.url)
        else:
            _print_status(
                "broker", f"{describe_origin(BROKER)}, {without_password(broker)}  (queued messages will be consumed)"
            )
        if found.results:
            self._choose_result_backend(found.results, valkey)
        unused = (found.database, found.broker if self._has_broker else None)
        if not self.on_configured and (others := [url for url in unused if url]):
            _print_status("not used", f"{', '.join(map(without_password, others))}  (pass --configured to use them)")
        if not self.on_configured:
            self._env[FOLDER] = str(self.data)  # suppresses the worker's production-only warnings
        if self._services:
            self._env_file.write(self._env, *([APP_DATABASE] if redirects_app else []))

    def _choose_result_backend(self, configured_url: str, valkey: Valkey | None) -> None:
        """Keep results on an embedded server. An app without a broker gets a Valkey only if its backend is one."""
        if self.on_configured or (valkey is None and configured_url == "django-db"):
            _print_status("results", f"the configured backend, {without_password(configured_url)}")
        elif valkey is None and configured_url.startswith("db+"):
            self._env[RESULTS] = f"db+{self._env[DATABASE]}"
            _print_status("results", "stored in the embedded PostgreSQL")
        else:
            if valkey is None:
                self._start_server(valkey := Valkey(self.data / "valkey"))
            self._env[RESULTS] = valkey.url.rpartition("/")[0] + "/1"
            _print_status("results", "stored in the embedded Valkey")

    def _redirect_app(self, embedded: str, configured_url: str) -> None:
        """Move the application's own connection to the embedded server, or raise before anything is written."""
        try:
            self._env[APP_DATABASE] = app_connection.build_url(get_harness(self.app_name), embedded)
        except ConfigError as error:
            raise ServiceError(f"{error} To use the app's own database, pass --configured") from error
        if not app_connection.follows(self.app_name, self._env):
            raise ServiceError(
                f"jobs use the application's own connection, which does not follow {APP_DATABASE}. Build it from that "
                f"variable to use the embedded PostgreSQL. Pass --configured to migrate and use "
                f"{without_password(configured_url)} instead"
            )
        _print_status("app", f"{APP_DATABASE} points to it; create the app's own tables from another shell")

    def _start_server(self, service: Service) -> None:
        service.start()
        self._services.append(service)
        _print_status(service.name, f"127.0.0.1:{service.port}  (log: {_short(service.log)})")
        self._check_stop()

    def _celery(self, name: str, *arguments: str, mark: str = "", env: dict[str, str] | None = None) -> Program:
        program = Program(name, ["celery", "-A", self.app_name, *arguments], self._env | (env or {}), mark)
        self._programs.append(program)
        return program

    def _await(self, program: Program, ready: Callable[[], bool]) -> str:
        """Wait until the program is ready. Return an empty string, or the reason why it is not."""

        def is_ready() -> bool:
            self._check_stop()
            return program.poll() is None and ready()

        try:
            program.wait_until(is_ready, _READY_TIMEOUT, "it is ready")
        except ServiceError as error:
            return f"  ({error})"
        return ""

    def _migrate(self) -> None:
        program = self._celery("migrate", "harness", "migrate")
        program.show()
        while program.poll() is None:
            self._check_stop()
            time.sleep(0.05)
        program.close()
        self._programs.remove(program)
        if program.returncode:
            own = any(isinstance(service, Postgres) for service in self._services)
            hint = "" if own else "; omit --configured to use embedded servers"
            raise ServiceError(f"the database could not be migrated (status {program.returncode}){hint}")

    def _start_programs(self) -> None:
        """Start the programs, release their buffered output, and end with their addresses."""
        worker = self._start_worker_and_beat()
        late = self._await(worker, lambda: bool(worker.captured))
        relay = ", and a relay" if self._has_broker else ""
        _print_status("worker", f"{self.pool_size} process{'es' if self.pool_size > 1 else ''}{relay}{late}")
        if self._edits:
            folders = " or ".join(map(str, self._edits.folders))
            _print_status("", f"restarts when a Python file changes in {folders}")
        else:
            _print_status("", "edits to your code need a restart; pass --reload to restart automatically")
        _print_status("beat", "the app's schedule and harness maintenance")
        addresses = {}
        if self.console and worker.poll() is None:
            addresses["console"] = self._start_console()
        if self.flower and worker.poll() is None:
            addresses["flower"] = self._start_flower()
        for program in self._programs:
            program.show()
        for name, address in addresses.items():
            _print_status(name, address)
        if self._services:
            _print_status(
                "shells", f". {shlex.quote(_short(self._env_file.path))}  (connects another shell to these servers)"
            )
        echo("dev", "started; Ctrl-C stops all")

    def _start_worker_and_beat(self) -> Program:
        """Start both, and return the worker."""
        level = f"--loglevel={self.loglevel}"
        options = [level, "--task-events", f"--concurrency={self.pool_size}"]
        if self.queues:
            options.append(f"--queues={self.queues}")
        if self.loglevel not in ("DEBUG", "INFO"):  # Celery would not say that it is ready
            options.append("--include=harness.dev.announce")
        worker = self._celery("worker", "--quiet", "worker", *options, mark=r" (ready)\.$")
        schedule = f"--schedule={self.data / 'celerybeat-schedule'}"
        self._celery("beat", "--quiet", "beat", level, schedule, "--pidfile=")
        return worker

    def _start_console(self) -> str:
        """Start the console, and return its address."""

        def start(port: int) -> tuple[Program, str]:
            program = self._celery("console", "harness", "console", f"--port={port}", mark=r"sign in once with (\S+)$")
            return program, self._await(program, lambda: bool(program.captured))

        program, late = start(self._console_port if port_is_free(self._console_port) else 0)
        if self._forget_if_ended(program):
            program, late = start(0)
        self._console_port = urlsplit(program.captured).port or self._console_port
        return f"{program.captured}  (one-time sign-in link){late}"

    def _start_flower(self) -> str:
        """Start Flower, and return its address. It inspects workers only once, so it must start after the worker."""

        def start() -> tuple[Program, str]:
            planned = Flower(self.data / "flower", self._env)
            program = self._celery("flower", "flower", *planned.arguments, env=planned.env)
            return program, planned.url + planned.remark + self._await(program, planned.is_ready)

        program, status = start()
        if self._forget_if_ended(program):
            program, status = start()
        return status

    def _forget_if_ended(self, program: Program) -> bool:
        """Return whether a web server needs a second start. Its port can be taken in the seconds before it binds."""
        if program.poll() is None:
            return False
        program.kill_all()
        self._programs.remove(program)
        return True

    def _watch(self) -> int:
        """Wait for a signal (return 0) or for a component to exit (return 1)."""
        while not self._signals:
            if self._edits and (edited := self._edits.poll()):
                self._reload(edited)
            ended = [program for program in self._programs if program.poll() is not None]
            dead = [f"{service.name} (see {service.log})" for service in self._services if not service.running]
            for program in ended:
                description = f"{program.name} (status {program.returncode})"
                if self.reload and program.name in _RELOADED:
                    self._stop_program(program.name)
                    echo("dev", f"ended unexpectedly: {description}; waiting for an edit")
                else:
                    dead.append(description)
            if dead and not self._signals:
                echo("dev", f"ended unexpectedly: {', '.join(dead)}; stopping all")
                return 1
            time.sleep(0.2)
        return 0

    def _prepare_reloading(self) -> None:
        self._edits = EditWatcher(find_source_folders(self.app_name))
        self._servers_digest = self._import_app()
        if not self._servers_digest:
            raise ServiceError("the app cannot be imported")

    def _import_app(self) -> str:
        """Import the app in a new interpreter. Return the digest of its servers, or print its error and return ""."""
        program = Program("import", ["harness.dev.import_check", self.app_name], self._env, r"servers=(\w{64})$")
        self._programs.append(program)
        while not program.ready.wait(0.05) and program.poll() is None:
            self._check_stop()
        program.close()  # a thread that the app has started could keep it from exiting
        self._programs.remove(program)
        if not program.captured:
            program.show()
        return program.captured

    def _reload(self, edited: list[Path]) -> None:
        """Restart the app's programs. If the new code is broken, jobs wait rather than run the old code."""
        more = f" and {len(edited) - 1} more" if len(edited) > 1 else ""
        echo("dev", f"reloading: {_short(edited[0])}{more} changed")
        self._stop_program("worker")
        self._stop_program("beat")
        digest = self._import_app()
        if not digest:
            echo("dev", "no worker is running: the app cannot be imported; waiting for an edit")
            return
        if digest != self._servers_digest:
            echo("dev", "no worker is running: the app now uses other servers; undo that, or restart this command")
            return
        worker = self._start_worker_and_beat()
        late = self._await(worker, lambda: bool(worker.captured))
        if self.console and worker.poll() is None:
            self._stop_program("console")
            _print_status("console", self._start_console())
        for program in self._programs:
            program.show()
        echo("dev", f"the worker is not ready{late}" if late else "reloaded")

    def _stop_program(self, name: str) -> None:
        """Stop a program if it has been started. As in a shutdown, only a second signal skips the grace period."""
        for program in [program for program in self._programs if program.name == name]:
            program.stop(hurry=lambda: self._signals > 1)
            self._programs.remove(program)
        self._check_stop()

    def _stop(self) -> None:
        """Stop the programs in reverse order, then the servers. A second signal skips the grace period."""
        before = self._signals
        if self._edits:
            self._edits.close()
        if self._programs:
            echo("dev", "stopping; press Ctrl-C again to kill the worker (its jobs run again)")
        for program in reversed(self._programs):
            echo("dev", f"stopping {program.name}")
            program.stop(hurry=lambda: self._signals > before)
        for service in reversed(self._services):
            echo("dev", f"stopping {service.name}")
            service.stop()
        if self._services:
            self._env_file.remove()
        echo("dev", "stopped")


def _prepare_psql(postgres: Postgres) -> str:
    """Return a shell command that opens psql. It reads the password from a file, to keep that out of the output."""
    write_secret(password := postgres.folder / "password", postgres.password)
    url = postgres.url.replace(f":{postgres.password}@", "@")
    client = postgres.find_psql()
    command = shlex.join([_short(client) if client else "psql", url])
    return f"PGPASSWORD=$(cat {shlex.quote(_short(password))}) {command}"


def _print_status(name: str, text: str) -> None:
    echo("dev", f"{name:<9} {text}")


def _short(path: Path) -> str:
    return min(os.path.relpath(path), str(path), key=len)
