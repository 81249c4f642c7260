"""``celery -A app harness dev``: everything that an app needs, in the foreground, ended by one Ctrl-C."""

import contextlib
import os
import re
import shlex
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import util
from pathlib import Path
from types import FrameType

from harness.db.database import with_driver
from harness.dev import flower
from harness.dev.environment import BROKER, DATABASE, FOLDER, RESULTS, EnvFile, configured, whose, without_password
from harness.dev.postgres import Postgres
from harness.dev.process import ProcessTree, ServiceError, port_is_free
from harness.dev.server import Service, lock_folder
from harness.dev.valkey import Valkey

#: So many lines are held back at most.
HELD = 1000
_ALARM = re.compile(r"\b(ERROR|CRITICAL)\b")
_printing = threading.Lock()


def say(name: str, text: str) -> None:
    """Print a line in the name of one part. Never fails: the terminal may be gone when all must be stopped."""
    with _printing, contextlib.suppress(OSError, ValueError):
        print(f"{name:>8} | {text}", flush=True)


class Program(ProcessTree):
    """A Python module as a child process: ``Program("beat", ["celery", "-A", "app", "beat"], env)``.

    Its lines are held back until ``show()``, or until one of them is an error. ``ready`` is set when the pattern
    ``mark`` is found in one of them, whose first group is then ``said``; or when the program has ended.
    """

    def __init__(self, name: str, module: list[str], env: dict[str, str], mark: str = "") -> None:
        self.name = name
        self.ready = threading.Event()
        self.said = ""
        self._mark = re.compile(mark) if mark else None
        self._held: list[str] | None = []
        self._holding = threading.Lock()
        # SIGKILL when we die: nothing is left to talk to then; a worker would wait for its broker for ever.
        super().__init__(
            [sys.executable, "-m", *module],
            folder=Path.cwd(),
            log=None,
            death_signal=signal.SIGKILL,
            env=env | {"PYTHONUNBUFFERED": "1"},
        )
        self._reader = threading.Thread(target=self._read, name=f"output of {name}", daemon=True)
        self._reader.start()

    def show(self) -> None:
        """Print what was held back, and from now on every line as it comes."""
        with self._holding:
            self._let_through()

    def _let_through(self) -> None:
        held, self._held = self._held or [], None
        for text in held:
            say(self.name, text)

    def stop(self, hurry: Callable[[], bool]) -> None:
        """SIGTERM; SIGKILL to all that is left after 30 seconds, or when ``hurry()`` says so."""
        self.show()
        if not self.ask_to_end(30.0, hurry=hurry):
            why = "a second signal asked for it" if hurry() else "it had not ended after 30 s"
            say("dev", f"killing {self.name}: {why}")
        self.kill_all()
        self._reader.join(2)
        if self.stdout is not None and not self._reader.is_alive():
            self.stdout.close()

    def _read(self) -> None:
        assert self.stdout is not None
        for line in self.stdout:
            self._take(line.decode(errors="replace").rstrip())
        self.ready.set()

    def _take(self, text: str) -> None:
        with self._holding:
            if self._held is None:
                say(self.name, text)
            else:
                self._held.append(text)
                if len(self._held) > HELD or _ALARM.search(text):
                    self._let_through()
        if self._mark and not self.ready.is_set() and (found := self._mark.search(text)):
            self.said = found[1] if found.groups() else ""
            self.ready.set()


#: Seconds until a worker, or a page, that is not ready yet is no longer waited for.
_PATIENCE = 60.0
#: Where the console is, unless somebody else is there.
_CONSOLE_PORT = 8100


def run(
    app_name: str,
    *,
    data: Path,
    pool_size: int = 2,
    console: bool | None = None,
    flower: bool | None = None,
    on_configured: bool = False,
) -> int:
    """Run PostgreSQL, a broker, worker (its relay and receiver with it), beat, console and Flower until a signal comes.

    ``app_name``: as for ``celery -A``. ``data``: folder of the embedded servers. ``pool_size``: processes of the
    worker. ``console``, ``flower``: None = if it is installed. ``on_configured``: use the servers that the environment
    or the app's configuration names; else they are not touched. Returns the exit code: 0 when told to stop, 1 when a
    part failed.
    """
    return _Run(app_name, Path(data), pool_size, console, flower, on_configured).run()


class _Stopped(Exception):
    """Told to stop while still starting."""


class _Run:
    def __init__(
        self,
        app_name: str,
        data: Path,
        pool_size: int,
        console: bool | None,
        flower: bool | None,
        on_configured: bool,
    ) -> None:
        self._app_name = app_name
        self._on_configured = on_configured
        self._data = data.absolute()
        self._pool_size = pool_size
        self._console = util.find_spec("fastapi") is not None if console is None else console
        self._flower = util.find_spec("flower") is not None if flower is None else flower
        self._env = dict(os.environ)
        self._env_file = EnvFile(self._data)
        self._signals = 0
        self._services: list[Service] = []
        self._programs: list[Program] = []

    def run(self) -> int:
        with self._signals_counted():
            lock = None
            try:
                lock = lock_folder(self._data)
                self._start_servers()
                self._migrate()
                self._start_programs()
                return self._watch()
            except _Stopped:
                return 0
            except ServiceError as error:
                say("dev", f"error: {error}")
                return 1
            finally:
                if lock is not None:
                    self._stop()
                    lock.close()

    @contextmanager
    def _signals_counted(self) -> Iterator[None]:
        def count(number: int, frame: FrameType | None) -> None:
            self._signals += 1

        numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
        before = {number: signal.signal(number, count) for number in numbers}
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)

    def _check_stop(self) -> None:
        if self._signals:
            raise _Stopped

    def _start_servers(self) -> None:
        self._env_file.forget(self._env)
        _tell("data", f"{_short(self._data)}  (of the servers that start here, and of beat and Flower)")
        found = configured(self._app_name)
        database, broker = (found.database, found.broker) if self._on_configured else (None, None)
        if database is None:
            self._start_server(postgres := Postgres(self._data / "postgres"))
            self._env[DATABASE] = with_driver(postgres.url).render_as_string(hide_password=False)
        else:
            _tell("postgres", f"{whose(DATABASE)}, {without_password(database)}  (tables are made there, or migrated)")
        if broker is None:
            self._start_server(valkey := Valkey(self._data / "valkey"))
            self._env |= dict.fromkeys((BROKER, *found.apart), valkey.url)
        else:
            _tell("broker", f"{whose(BROKER)}, {without_password(broker)}  (what waits there is worked on)")
        if found.results and not self._on_configured:
            self._env[RESULTS] = valkey.url.rpartition("/")[0] + "/1"
            _tell("results", "with the broker")
        elif found.results:
            _tell("results", f"the configured backend, {without_password(found.results)}")
        if not self._on_configured and (others := [url for url in (found.database, found.broker) if url]):
            _tell(
                "not used", f"{', '.join(map(without_password, others))}  (to run on what is configured: --configured)"
            )
        if not self._on_configured:
            self._env[FOLDER] = str(self._data)  # the worker does not warn of what concerns a deploy
        if self._services:
            self._env_file.write(self._env)

    def _start_server(self, service: Service) -> None:
        service.start()
        self._services.append(service)
        _tell(service.name, f"127.0.0.1:{service.port}  (log: {_short(service.log)})")
        self._check_stop()

    def _celery(self, name: str, *arguments: str, mark: str = "", env: dict[str, str] | None = None) -> Program:
        program = Program(name, ["celery", "-A", self._app_name, *arguments], self._env | (env or {}), mark)
        self._programs.append(program)
        return program

    def _await(self, program: Program, ready: Callable[[], bool]) -> str:
        """Wait until it is ready; empty then, else why it is not."""

        def is_ready() -> bool:
            self._check_stop()
            return program.poll() is None and ready()

        try:
            program.wait_until(is_ready, _PATIENCE, "it is ready")
        except ServiceError as error:
            return f"  ({error})"
        return ""

    def _migrate(self) -> None:
        program = self._celery("migrate", "harness", "migrate")
        program.show()
        while program.poll() is None:
            self._check_stop()
            time.sleep(0.05)
        program.stop(hurry=lambda: True)
        self._programs.remove(program)
        if program.returncode:
            own = any(isinstance(service, Postgres) for service in self._services)
            hint = "" if own else "; without --configured it runs on servers that come along"
            raise ServiceError(f"the database could not be migrated (status {program.returncode}){hint}")

    def _start_programs(self) -> None:
        """Their lines come below the addresses, when all of them are up or one of them is not."""
        self._data.mkdir(mode=0o700, parents=True, exist_ok=True)
        size = f"--concurrency={self._pool_size}"
        worker = self._celery("worker", "worker", "--loglevel=INFO", "--task-events", size, mark=r" ready\.$")
        schedule = f"--schedule={self._data / 'celerybeat-schedule'}"
        self._celery("beat", "beat", "--loglevel=INFO", schedule, "--pidfile=")
        late = self._await(worker, worker.ready.is_set)
        _tell("worker", f"{self._pool_size} process{'es' if self._pool_size > 1 else ''}, and a relay{late}")
        _tell("beat", "the schedule of the app, and the harness's own")
        if self._console and worker.poll() is None:
            self._start_console()
        if self._flower and worker.poll() is None:
            self._start_flower()
        if self._services:
            _tell("shells", f". {shlex.quote(_short(self._env_file.path))}  (in another shell: the same servers)")
        say("dev", "started; Ctrl-C stops all")
        for program in self._programs:
            program.show()

    def _start_console(self) -> None:
        port = f"--port={_CONSOLE_PORT if port_is_free(_CONSOLE_PORT) else 0}"
        program = self._celery("console", "harness", "console", port, mark=r"sign in once with (\S+)$")
        late = self._await(program, program.ready.is_set)
        _tell("console", f"{program.said}  (signs you in, once){late}")

    def _start_flower(self) -> None:
        # After the worker: it asks the workers who they are once, at its start, and warns where none answers.
        its = flower.plan(self._data / "flower", self._env)
        program = self._celery("flower", "flower", *its.arguments, env=its.env)
        late = self._await(program, its.answers)
        _tell("flower", its.url + its.remark + late)

    def _watch(self) -> int:
        """Wait for a signal (0) or for a part that ends by itself (1)."""
        while not self._signals:
            dead = [f"{service.name} (see {service.log})" for service in self._services if not service.running]
            dead += [f"{p.name} (status {p.returncode})" for p in self._programs if p.poll() is not None]
            if dead and not self._signals:
                say("dev", f"ended unexpectedly: {', '.join(dead)}; stopping all")
                return 1
            time.sleep(0.2)
        return 0

    def _stop(self) -> None:
        """First who sends work, then who does it, then what they stand on. A second signal hurries."""
        before = self._signals
        if self._programs:
            say("dev", "stopping; Ctrl-C once more kills what has not ended (its jobs run again)")
        for program in reversed(self._programs):
            say("dev", f"stopping {program.name}")
            program.stop(hurry=lambda: self._signals > before)
        for service in reversed(self._services):
            say("dev", f"stopping {service.name}")
            service.stop()
        if self._services:
            self._env_file.remove()
        say("dev", "stopped")


def _tell(name: str, text: str) -> None:
    say("dev", f"{name:<9} {text}")


def _short(path: Path) -> str:
    return min(os.path.relpath(path), str(path), key=len)
