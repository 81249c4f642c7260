"""Keep the import paths of modules that have moved."""

import sys
from functools import partial
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from pkgutil import resolve_name
from types import ModuleType

from harness.deprecated.modules import MOVED_IN_0_4, MOVED_SINCE_0_4, translate

#: Old path -> current path, or a path that `MOVED_SINCE_0_4` leads on from.
MOVED = {
    **MOVED_IN_0_4,
    **MOVED_SINCE_0_4,
    "harness.admin.platform": "harness.ops.admin",
    "harness.admin.reader": "harness.ops.letters.reading",
    "harness.bulk": "harness.ops.letters.bulk",
    "harness.cancel": "harness.ops.jobs.cancel",
    "harness.core.events": "harness.core.outcome",
    "harness.core.reason": "harness.core.failure",
    "harness.enqueue": "harness.store.enqueue",
    "harness.history": "harness.ops.jobs.timeline",
    "harness.ops.jobs.steering": "harness.ops.jobs.actions",
    "harness.process": "harness.delivery.types",
    "harness.prune": "harness.ops.maintenance.prune",
    "harness.receive": "harness.features.sources.incoming",
    "harness.replay": "harness.ops.letters.replay",
    "harness.steer": "harness.ops.jobs.steer",
    "harness.store.database": "harness.db.database",
    "harness.store.migrate": "harness.schema.migrations",
    "harness.store.patience": "harness.schema.migrations",
    "harness.store.schema": "harness.schema.tables",
    "harness.watch.audit_seals": "harness.ops.audit.seals",
    "harness.worker.check": "harness.ops.checks.run",
    "harness.worker.harness": "harness.app",
    "harness.worker.settings": "harness.settings",
}
#: Packages whose modules have all moved, to several places.
DISSOLVED = ("harness.admin", "harness.watch")
#: Old path -> the names that did not move with their module, and where they are now.
RELOCATED = {
    "harness.admin.platform": {
        "PlatformAdmin": "harness.ops.admin:Admin",
    },
    "harness.admin.reader": {
        "Reader": "harness.ops.admin:Admin",
    },
    "harness.history": {
        "JobState": "harness.ops.jobs.timeline:HistoryState",
    },
    "harness.process": {
        "Copy": "harness.delivery.types:Delivery",
    },
    "harness.receive": {
        "CloudEvents": "harness.features.sources.readers:CloudEvents",
        "Fields": "harness.features.sources.readers:Fields",
    },
    "harness.relay": {
        "Rejected": "harness.relay.dispatcher:Rejected",
        "Relay": "harness.relay.loop:Relay",
        "Unroutable": "harness.relay.dispatcher:Unroutable",
    },
    "harness.replay": {
        "AlreadyReplayed": "harness.core.errors:AlreadyReplayed",
        "JobBusy": "harness.core.errors:JobBusy",
        "LetterChanged": "harness.core.errors:DeadLetterChanged",
        "LetterClosed": "harness.core.errors:DeadLetterClosed",
        "NoMessage": "harness.core.errors:NoMessage",
        "NoSuchLetter": "harness.core.errors:NoSuchDeadLetter",
        "ReasonMissing": "harness.core.errors:ReasonMissing",
        "Refused": "harness.core.errors:Refused",
    },
    "harness.store": {
        "Audit": "harness.store.audit:AuditLog",
        "Database": "harness.db.database:Database",
        "DatabaseAway": "harness.db.errors:DatabaseUnavailable",
        "DeadLetters": "harness.store.dead_letters:DeadLetters",
        "Fence": "harness.store.fence:Fence",
        "FenceState": "harness.store.fence:FenceState",
        "Inbox": "harness.store.deprecated:InboxWithOldMethods",
        "InboxRow": "harness.store.inbox:InboxRow",
        "Key": "harness.store.fence:Key",
        "Letter": "harness.store.dead_letters:DeadLetter",
        "Store": "harness.store.store:Store",
        "WorkSession": "harness.db.session:WorkSession",
    },
    "harness.store.database": {
        "DatabaseAway": "harness.db.errors:DatabaseUnavailable",
        "is_lock_timeout": "harness.db.errors:is_lock_timeout",
        "means_away": "harness.db.errors:is_unavailable",
        "passing": "harness.core.failpoints:failpoint",
        "sqlstate": "harness.db.errors:sqlstate",
    },
    "harness.store.migrate": {
        "current": "harness.schema.migrations:current_revision",
        "sql": "harness.schema.migrations:migration_sql",
    },
    "harness.store.schema": {
        "LETTER_STATUSES": "harness.schema.tables:DEAD_LETTER_STATUSES",
    },
    "harness.watch.audit_seals": {
        "Entry": "harness.ops.audit.seals:SealedRow",
    },
    "harness.worker.check": {
        "Check": "harness.ops.checks.finding:Check",
        "Start": "harness.ops.checks.finding:AtStartup",
        "Verdict": "harness.ops.checks.finding:Severity",
    },
}
#: Current module -> the module that was split from it, and the names that went there.
EXTRACTED = {
    "harness.core.text": ("harness.core.ids", ("idempotency_key", "ordered_id", "uuid7", "uuid7_time")),
    "harness.delivery.types": (
        "harness.delivery.job",
        ("Batch", "CURRENT_ATTEMPT", "Job", "RunningAttempt", "build_job"),
    ),
    "harness.ops.letters.replay": (
        "harness.ops.letters.sweep",
        (
            "Decode",
            "GATE_OPEN",
            "GateFault",
            "IsLate",
            "STATEMENT_TIMEOUT",
            "WAIT_MS_OF_SWEEP",
            "ask_gate",
            "gate_arguments",
            "gate_session",
            "sweep",
        ),
    ),
    "harness.relay.loop": (
        "harness.relay.dispatcher",
        (
            "ERRORS_PER_QUEUE",
            "Publish",
            "PublishResult",
            "REFUSED_DELAY",
            "REPAIR_EVERY",
            "REPAIR_KEYS",
            "REPAIR_SHARE",
            "ROW_BY_ROW_TIME",
            "Rejected",
            "UNROUTABLE_DELAY",
            "Unroutable",
        ),
    ),
    "harness.schema.tables": ("harness.schema.relay_error", ("WAITS_FOR",)),
    "harness.store.dead_letters": ("harness.store.dead_letter_search", ("Argument", "Summary")),
    "harness.store.fence": ("harness.store.fence_pruning", ("ExpiredFences",)),
    "harness.store.ordering": ("harness.schema.relay_error", ("HELD_BY_TRANSACTION", "WAITS_ITS_TURN")),
    "harness.store.pauses": ("harness.schema.relay_error", ("PAUSED",)),
    "harness.worker.request": ("harness.worker.recorder", ("PLAIN_AFTER", "RECORD_TIME_LIMIT")),
}


def find_current_path(module: str) -> str:
    """Return the path of a module that may have moved, once or twice."""
    moved = translate(module, MOVED)
    return MOVED_SINCE_0_4.get(moved, moved)


def import_submodule(package: str, name: str) -> object:
    """Serve as a package's `__getattr__`. In release 0.1.0, `import harness` alone gave access to its submodules."""
    if location := RELOCATED.get(package, {}).get(name):
        return resolve_name(location)
    if name.isidentifier() and not name.startswith("_") and find_spec(f"{package}.{name}"):
        return import_module(f"{package}.{name}")
    raise AttributeError(f"module {package!r} has no attribute {name!r}")


def forward_moved_names(module: str) -> None:
    """Keep the names in `EXTRACTED` importable from `module`. Their new module is imported on first use."""
    current, names = EXTRACTED[module]

    def get_moved(name: str) -> object:
        if name not in names:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return getattr(import_module(current), name)

    vars(sys.modules[module])["__getattr__"] = get_moved


class _MovedModules(MetaPathFinder, Loader):
    """Resolve an old path to the current module itself, so that `mock.patch` works through either path."""

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if fullname in DISSOLVED:
            return ModuleSpec(fullname, self, is_package=True)
        if not fullname.startswith("harness.") or (current := find_current_path(fullname)) == fullname:
            return None
        return ModuleSpec(fullname, self) if find_spec(current) else None

    def exec_module(self, module: ModuleType) -> None:
        if module.__name__ in DISSOLVED:
            vars(module)["__getattr__"] = partial(import_submodule, module.__name__)
            return
        current = import_module(find_current_path(module.__name__))
        for name, location in RELOCATED.get(module.__name__, {}).items():
            vars(current).setdefault(name, resolve_name(location))
        # A thread that imports the old path concurrently may already hold the placeholder.
        vars(module).update({name: value for name, value in vars(current).items() if not name.startswith("__")})
        vars(module)["__getattr__"] = partial(getattr, current)
        sys.modules[module.__name__] = current


# First, because an upgraded checkout can keep an old package's directory, which Python imports as an empty namespace.
sys.meta_path.insert(0, _MovedModules())
