"""The sections of RESULTS.md, and the benchmark that writes each."""

from typing import NamedTuple


class Section(NamedTuple):
    """A benchmark's module, its heading in RESULTS.md and README.md, and the text above its figures."""

    module: str
    title: str
    introduction: str


#: By the name that `make bench NAME=` takes, in the order of the page.
SECTIONS = {
    "throughput": Section(
        "benchmarks",
        "Throughput",
        "Each task inserts one row. The baseline is a plain Celery task with the same configuration, at its best\n"
        "prefetch multiplier. The *Tracking* rows run tracked tasks, and the others run jobs. *Production* adds\n"
        "Sentry, task events, Redis results and signal receivers to a *bare* app.",
    ),
    "distance": Section(
        "benchmarks.distance",
        "PostgreSQL at a distance",
        "PostgreSQL is 1 ms away in each direction, and a commit takes 2 ms more. Elsewhere on this page it is on\n"
        "loopback. Each job reads a row and updates it. Each request inserts a row, and plain Celery's then calls\n"
        "`.delay()`. The broker is Redis, on loopback.",
    ),
    "steady": Section(
        "benchmarks.steady",
        "Jobs at an ordinary rate",
        "One-INSERT jobs reach an idle worker one at a time, so they share no bundle or batch. The harness has\n"
        "`sessions=`. CPU time covers the sender, all of the worker's processes, PostgreSQL and the broker.",
    ),
    "no-broker": Section(
        "benchmarks.no_broker",
        "Without a broker",
        "The harness runs on `harness://`, in a bare app. Procrastinate and PgQueuer use only PostgreSQL too.\n"
        "[Other job queues](#other-job-queues) has the rate at which each of the three drains a backlog of jobs.",
    ),
    "footprint": Section(
        "benchmarks.footprint",
        "Memory and connections",
        "The worker runs a 200 MiB app that already imports SQLAlchemy, on Redis and the solo pool unless noted.\n"
        "Two workers run the relay and the watch. Another takes over when one of them stops, as in a rolling deploy.",
    ),
    "kills": Section(
        "benchmarks.kills",
        "Killed workers",
        "A whole worker is killed during a backlog of short tasks on Redis. These are samples, not upper bounds.",
    ),
    "senders": Section(
        "benchmarks.senders",
        "Sending before the commit",
        "Each request inserts an order, calls `.delay()`, and commits 50 ms later. The task reads that order.",
    ),
    "peers": Section(
        "benchmarks.peers",
        "Other job queues",
        "Every queue runs the same one-INSERT job in a bare app, and the harness has `sessions=`. Procrastinate,\n"
        "PgQueuer and DBOS use no broker. The last three columns say how often the row was written after a failure.\n"
        "*Repeated* is the expected result of at-least-once delivery.",
    ),
    "failing": Section(
        "benchmarks.failing", "Jobs that fail", "One worker with two processes runs on Redis, and logs at INFO."
    ),
    "waiting": Section(
        "benchmarks.waiting",
        "Jobs that wait",
        "Each job waits half a second and then inserts a row. A worker runs 100 at once, or at most 200 a second.\n"
        "Engines have SQLAlchemy's default pool unless noted. Each ratio is to the nearest plain Celery row above.",
    ),
    "relay": Section("benchmarks.relay", "The relay", "One relay publishes enqueued jobs to one worker."),
    "stalls": Section(
        "benchmarks.stalls", "Jobs behind other work", "One worker runs the same jobs with and without a load."
    ),
    "limits": Section("benchmarks.limits", "Limits", "All jobs share one key of `limits=`."),
    "scale": Section(
        "benchmarks.scale", "Large tables", "The tables hold waiting jobs and dead letters as well as the fences."
    ),
    "history": Section("benchmarks.history", "Run history", "Each run has up to two short arguments."),
    "console": Section(
        "benchmarks.console", "The console", "Each user opens a random page every second. The console is one process."
    ),
    "rehearsal": Section(
        "benchmarks.rehearsal",
        "Rehearsing a job",
        "The job has two statements, on SQLAlchemy and Redis. The worker has the defaults of `harness_worker`.",
    ),
    "width": Section(
        "benchmarks.width",
        "Features and interfaces",
        "Each row is timed at a usual size and at ten times that. A time above 1 is slower than plain Celery.\n"
        "Beside a job with an option, plain Celery only runs the task: it stores no status, merges nothing and keeps\n"
        "no order. `/audit` reads up to about 10,000 rows, to show one action on many dead letters as one entry.",
    ),
}

_PROFILES = (
    *("line_django", "line_bare", "django", "sessions", "slow"),
    *("bare_sessions", "once", "async", "enqueue", "chains"),
)
#: The sections that each release publishes, with their arguments. The others appear only once someone has run them.
#: They run in this order, which starts with the four that the project's README quotes.
PUBLISHED = {
    "peers": ["--broker=redis"],
    "throughput": ["--jobs=1500", *(f"--profile={name}" for name in _PROFILES)],
    "distance": [],
    "steady": [],
    "no-broker": ["--only=default", "--only=throughput", "--only=latency"],
    "footprint": ["--elected", "--seconds=10"],
    "kills": [],
    "senders": [],
    "failing": [],
    "waiting": [],
    "limits": ["--broker=redis"],
    "console": [],
    "rehearsal": [],
    "width": [],
}
