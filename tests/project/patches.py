"""Every place where the harness reaches into another library, because no extension point exists.

The tables in PATCHES.md derive from these lists and from `harness.ops.checks.private_names`, and a test fails on a
private name that they lack. After an edit, run `python -m tests.project.patch_tables`.
"""

from typing import NamedTuple


class Patch(NamedTuple):
    """A replacement of another library's code. `modules` are paths within the package."""

    modules: list[str]
    replaces: str
    extent: str


class Inspection(NamedTuple):
    """A look at code or at private state, which changes nothing."""

    modules: list[str]
    inspects: str


PATCHES = (
    Patch(
        ["canvas/patches.py"],
        "Methods of Celery's canvas classes, and `canvas.uuid`",
        "The process; acts for apps with a harness",
    ),
    Patch(
        ["jobs/send/on_commit.py"],
        "`DjangoTask`'s `*_on_commit` methods",
        "The process; acts inside a job or `sending()`",
    ),
    Patch(
        ["jobs/send/awaited_results.py"],
        "`__init__`, `get`, `wait` and `ready` of `AsyncResult`, and `ResultSet.iter_native`",
        "A process with a job; acts on a result whose task waits for the caller",
    ),
    Patch(
        ["jobs/send/senders/in_sqlalchemy.py", "jobs/send/senders/in_django.py"],
        "`InstanceState._modified_event` and `Session._delete_impl`; a Django connection's `execute_wrappers`"
        " and `run_on_commit`",
        "A process with a job; notes the transactions that a context has used",
    ),
    Patch(["canvas/django_chords.py"], "The chord counter of django-celery-results", "The backend's class"),
    Patch(
        ["brokers/install.py", "worker/pool/sentry_broker.py"], "The class of `app.amqp`; `app.connection`", "The app"
    ),
    Patch(
        ["jobs/beat.py", "jobs/bases.py"],
        "The scheduler's class and `apply_async`; a job's base classes",
        "That object",
    ),
    Patch(
        ["core/loggers.py"], "The class of the harness's loggers, to ignore `disable_existing_loggers`", "Those loggers"
    ),
    Patch(
        ["core/tracers.py"],
        "ddtrace's list of trace processors, which gains a filter",
        "The process; drops the traces of the harness's background work",
    ),
    Patch(
        ["worker/early_acks.py"],
        "The worker's `_process_task`, a request's `on_accepted` and the prefork pool's `_maintain_pool`",
        "Workers on `harness://`",
    ),
    Patch(
        ["worker/pool/handover.py"],
        "The worker's `_process_task`; it reads the prefork pool's `_cache`",
        "The worker; acts when the pool rejects a plain task",
    ),
    Patch(
        ["worker/stopping/pools.py"],
        "The prefork pool's classes, and billiard's `soft_timeout_sighandler`; the gevent pool's "
        "`terminate_job` and `_quick_put`",
        "The worker",
    ),
    Patch(
        ["worker/spawning/bootstep.py", "worker/spawning/snapshot.py"],
        "The prefork pool's initializer; Celery's `USING_EXECV`, while the app is imported",
        "Workers that spawn their pool",
    ),
    Patch(
        ["worker/spawning/bootstep.py"],
        "A task's `request_stack`, and the methods that act on its request",
        "The tasks of other Celery apps, in a spawned pool process",
    ),
    Patch(
        ["worker/pool/inherited_locks.py"],
        "The prefork pool's classes, and the buffers of log streams; it reads the owners of importlib's locks",
        "Pool processes that are forked after startup",
    ),
    Patch(["features/tracking/bootstep.py"], "The consumer's `on_connection_error_after_connected`", "The worker"),
    Patch(["worker/prefetch.py"], "The class of the consumer's `qos`", "Workers on RabbitMQ 4 or on quorum queues"),
    Patch(["brokers/sqs.py"], "The SQS channel's polls, and `_on_list_ready` of its client", "The worker"),
    Patch(["worker/paused_tasks.py"], "The worker's `_process_task`", "The worker; acts during a pause"),
    Patch(
        ["db/timeouts/deadlines.py"],
        "The dialect's `connect` and `do_ping`, to bound them",
        "A worker's engine; acts while the harness takes a connection from it",
    ),
    Patch(
        ["transaction/sqlalchemy/sessions_adapter.py"],
        "The pool's `connect` and `recreate`",
        "The engine; acts inside a job",
    ),
    Patch(
        ["db/pooling/event_loop.py"],
        "`connect` and `dispose` of the pools of SQLAlchemy's asyncio engines",
        "The process, once it defines an async job; acts on a job's event loop",
    ),
    Patch(
        ["jobs/coroutines.py"],
        "The function that identifies a greenlet to Celery's stacks of tasks and requests",
        "The process, once it defines an async job; acts on a job's event loop",
    ),
    Patch(
        ["transaction/misuse/assignments.py"],
        "`InstanceState._modified_event` and `Session._delete_impl`, to see a change that would be lost",
        "A process that runs jobs; acts inside a job",
    ),
    Patch(
        ["transaction/guesses/tasks.py"], "`create_task` and `run_in_executor` of an async job's event loop", "One job"
    ),
    Patch(["transaction/django/abandoned.py"], "`run_in_executor` of the event loop of `async_to_sync`", "One job"),
    Patch(
        ["transaction/guesses/soft_limit.py"],
        "The thread's trace and profile functions",
        "One async job, after its soft time limit",
    ),
    Patch(["jobs/send/unawaited.py"], "`commit` of an `AsyncConnection` that `enqueue` is given", "That connection"),
    Patch(["transaction/emulation/sessions.py"], "A session's endings and `after_commit` event", "One job"),
    Patch(["transaction/before_commit.py"], "A session's `before_commit` event", "Until its next commit"),
    Patch(["transaction/django/adapter.py"], "Methods and two lists of Django's connection object", "One job"),
    Patch(
        ["transaction/django/idle_connection.py"],
        "`get_new_connection` of Django's connection object, to hand it one that the harness has opened",
        "A worker's task threads",
    ),
    Patch(
        ["transaction/second_connection.py"],
        "SQLAlchemy's `Pool.connect` and Django's `ensure_connection`, to bound a handler's wait",
        "Workers with jobs, behind a pooler; acts inside a job",
    ),
    Patch(["db/dbapi/batching.py"], "The class of new psycopg2 connections", "The job's engine or alias"),
    Patch(
        ["transaction/misuse/bypass.py"],
        "`commit` of other connections, and Django's cursor methods",
        "Acts inside a job",
    ),
    Patch(
        ["transaction/misuse/threads.py"],
        "`Thread.start` and `ThreadPoolExecutor.submit`, to find the job for which a thread works",
        "A process that runs jobs. Refusing a thread's writes and sends depends on it",
    ),
    Patch(
        ["transaction/log_handlers.py"],
        "`logging.Handler.handle`, to recognise the writes of a log handler",
        "A process that runs jobs; only observes",
    ),
    Patch(
        ["transaction/lookups.py"],
        "The keys of `session.info` and of the application's thread-locals, with equal strings that count lookups",
        "One job, from its first after-commit callback",
    ),
    Patch(
        ["transaction/emulation/block_callbacks.py"],
        "The moment of django-lifecycle's `_reset_initial_state` callback, and a model's `_initial_state`",
        "One job",
    ),
    Patch(
        ["jobs/child_processes.py"],
        "`Process.start`, `ProcessPoolExecutor.submit` and the methods of `multiprocessing.Pool`",
        "The process; acts inside a job, and keeps a forked pool's other calls out of it",
    ),
    Patch(
        ["jobs/send/send_task.py"],
        "`Celery.send_task`",
        "The process, once it defines a job; acts inside a job, and on a job that is sent",
    ),
    Patch(["features/once/open_fences.py"], "`on_retry` and `on_failure`", "A plain task that calls `once()`"),
    Patch(["db/dbapi/drivers.py"], "`commit` of the job's driver connection, or the class of asyncpg's", "One job"),
    Patch(
        ["features/tracking/request.py"],
        "A tracked task's tracer, to report errors that escape it",
        "Pools other than prefork",
    ),
    Patch(["features/tracking/states.py"], "A tracked task's `update_state`", "That task, in a worker; only observes"),
    Patch(
        ["features/tracking/logged.py"],
        "`Logger.isEnabledFor`, to notice logged exceptions",
        "A worker's task processes, with `track_swallowed`; only observes",
    ),
    Patch(
        ["features/tracking/swallowed.py"],
        "A selected task's tracer, and the result backend's `store_result`",
        "The backend's class, once the replay of a finished task arrives",
    ),
    Patch(
        ["testing/rehearsal/handlers.py", "testing/rehearsal/statements.py", "testing/rehearsal/messages.py"],
        "A plain task's call and retry, the methods that send Django's and SQLAlchemy's statements, Django's "
        "`on_commit`, and kombu's `publish` and `reject`",
        "A test's worker, from its first rehearsal",
    ),
)
INSPECTIONS = (
    Inspection(["jobs/invocation.py"], "A decorator's closure, to flush inside it"),
    Inspection(
        ["transaction/guesses/closures.py", "transaction/guesses/further.py", "transaction/guesses/references.py"],
        "An after-commit callback's closure and bytecode, and the application's thread-locals, to restore the values "
        "that it uses",
    ),
    Inspection(
        ["transaction/guesses/global_state.py"],
        "The bytecode of such a callback and of the handler's stack, for a global that changes between them",
    ),
    Inspection(["transaction/sqlalchemy/connector.py"], "The closure that holds an engine's `connect_args`"),
    Inspection(["canvas/redis_results.py"], "The closure of Sentry's Redis wrapper, to skip it in an unsampled trace"),
    Inspection(["jobs/send/caller.py"], "zope.sqlalchemy's list of joined sessions, to mark one as changed"),
    Inspection(["jobs/transactions.py"], "A handler's bytecode, for `job.commit()` where it cannot work"),
    Inspection(
        ["transaction/guesses/ownership.py", "transaction/guesses/restarts.py", "transaction/guesses/tasks.py"],
        "The code that started an asyncio task and the object that keeps it, for whether it outlives its job",
    ),
    Inspection(["transaction/guesses/soft_limit.py"], "An async job's frames, for where to raise its soft time limit"),
    Inspection(["transaction/guesses/clauses.py"], "An async job's `except` clauses, after its soft time limit"),
    Inspection(
        ["jobs/coroutines.py"],
        "A base class's `__call__`, for whether it only returns an async job's result, and the closure of Celery's "
        "wrapper, for `pydantic_dump_kwargs`",
    ),
    Inspection(["features/tracking/stack.py"], "The call stack, to tell a tracked task's body from its hooks"),
    Inspection(
        ["worker/reporting/stacks.py", "worker/stopping/suspension.py"],
        "The tracer's frames and the pool's private tables, to find a running task",
    ),
    Inspection(
        [
            "db/dbapi/executing.py",
            "db/timeouts/cancel.py",
            "worker/stopping/listener.py",
            "worker/stopping/reports.py",
        ],
        "A stopped task's frames, and asyncpg's cancel key or a driver's libpq, to end its statements",
    ),
    Inspection(["arguments/hints.py"], "A module's source, for the names that it imports under `TYPE_CHECKING`"),
    Inspection(["features/tracking/logged.py"], "The arguments of a logging call, for the exception that it logs"),
    Inspection(["arguments/reprs.py", "features/history/search.py"], "No code: they parse Python literals in text"),
    Inspection(
        ["testing/rehearsal/places.py"], "The stack, to name a rehearsal's places and callbacks, and count passes"
    ),
    Inspection(["testing/application.py"], "The names in a test's code, for whether it runs an async job"),
    Inspection(["ops/cli/main.py"], "The commands' docstrings, so that `--help` imports no command"),
    Inspection(
        ["failures/statements.py"], "The bytecode of the statement that has raised an error, for its fingerprint"
    ),
)

#: The other private names that the harness reads, calls or sets, by library. Workers do not verify them.
OTHER_NAMES = {
    "Python": (
        "_current_frames _exit _exit_callbacks _get_running_loop _getframe _handlerList _is_owned _module_locks _ready "
        "_ctx _mp_context _preload_modules _target"
    ),
    "Celery": (
        "_all_inqueues _already_cancelled _app _basemap _busy_workers _chain _chord _chord_publish_claim_expires "
        "_dump_pydantic_arguments _fileno_to_outq _finalize_mutex _fixups _flush_events _get_active_apps "
        "_get_current_object "
        "_get_custom_headers _get_exec_options _get_result_meta _limit_task _live_receivers _local _log_error "
        "_maximum_prefetch_restored _payload _pending _pool _pool_map _producer_pool _quick_acquire _quick_release "
        "_regen _request_dict _sentinel_poll _set _store_result _task_stack _tasks _type "
        "_update_prefetch_count"
    ),
    "billiard": (
        "_accepted _cache _controlled_termination _job _processes _should_have_exited _soft_timeout _target _timeout "
        "_worker_pid _write_to _writer"
    ),
    "kombu": (
        "_active_queues _active_tags _brpop_sent_at _callbacks _channels _closing _decoded_cache "
        "_decoders _encoders _fd_to_chan _get_message_priority _in_poll _inplace_augment_message _lookup "
        "_next_delivery_tag _q_for_pri _queue_cycle _reraise_as_library_errors _transport _waiting"
    ),
    "asyncio": "_callbacks _log_traceback",
    "wrapt": "_self_parent _self_wrapper",
    "amqp": "_basic_publish _serialize_properties",
    "redis": "_parser _sock",
    "SQLAlchemy": (
        "_connection _connection_record _creator "
        "_cursor _dec_overflow _dialect _execute_mutex _flushing _for_class "
        "_handle_exception _invalidate _invoke_creator _is_asyncio _is_autocommit_isolation _max_overflow "
        "_delete_impl _deleted _modified_event _new _overflow _overflow_lock _proxied _rowcount _sa_adapter _state"
    ),
    "Alembic": "_upgrade_revs",
    "Flask-SQLAlchemy": "_app_engines",
    "zope.sqlalchemy": "_SESSION_STATE",
    "psycopg": "_autocommit",
    "asyncpg": "_protocol",
    "ddtrace": "_span_aggregator",
    "Django": "_TestState _from_testcase _get_test_db_name _meta _return_value",
    "Sentry": "_breadcrumbs",
}
