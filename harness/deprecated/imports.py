"""Keep the import paths of modules that have moved."""

import sys
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from pkgutil import resolve_name
from types import ModuleType

#: Old path -> current path.
MOVED = {
    "harness.admin.platform": "harness.admin.service",
    "harness.admin.reader": "harness.admin.letters",
    "harness.bulk": "harness.admin.bulk",
    "harness.cancel": "harness.admin.cancel",
    "harness.core.events": "harness.core.outcome",
    "harness.core.reason": "harness.core.failure",
    "harness.enqueue": "harness.store.enqueue",
    "harness.history": "harness.admin.history",
    "harness.process": "harness.delivery.types",
    "harness.prune": "harness.admin.prune",
    "harness.receive": "harness.sources.incoming",
    "harness.replay": "harness.admin.replay",
    "harness.steer": "harness.admin.steer",
    "harness.store.database": "harness.db.database",
    "harness.store.migrate": "harness.store.migrations",
    "harness.store.patience": "harness.store.migrations",
    "harness.store.schema": "harness.store.tables",
    "harness.watch.audit_seals": "harness.admin.audit_seals",
    "harness.worker.check": "harness.checks.run",
    "harness.worker.harness": "harness.app",
    "harness.worker.settings": "harness.settings",
}
#: Old path -> the names that did not move with their module, and where they are now.
RELOCATED = {
    "harness.admin.platform": {
        "PlatformAdmin": "harness.admin.service:Admin",
    },
    "harness.admin.reader": {
        "Reader": "harness.admin.service:Admin",
    },
    "harness.history": {
        "JobState": "harness.admin.history:HistoryState",
    },
    "harness.process": {
        "Copy": "harness.delivery.types:Delivery",
    },
    "harness.receive": {
        "CloudEvents": "harness.sources.readers:CloudEvents",
        "Fields": "harness.sources.readers:Fields",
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
        "current": "harness.store.migrations:current_revision",
        "sql": "harness.store.migrations:migration_sql",
    },
    "harness.store.schema": {
        "LETTER_STATUSES": "harness.store.tables:DEAD_LETTER_STATUSES",
    },
    "harness.watch.audit_seals": {
        "Entry": "harness.admin.audit_seals:SealedRow",
    },
    "harness.worker.check": {
        "Check": "harness.checks.finding:Check",
        "Start": "harness.checks.finding:AtStartup",
        "Verdict": "harness.checks.finding:Severity",
    },
}


def import_submodule(package: str, name: str) -> object:
    """Serve as a package's `__getattr__`. In release 0.1.0, `import harness` alone gave access to its submodules."""
    if location := RELOCATED.get(package, {}).get(name):
        return resolve_name(location)
    if name.isidentifier() and not name.startswith("_") and find_spec(f"{package}.{name}"):
        return import_module(f"{package}.{name}")
    raise AttributeError(f"module {package!r} has no attribute {name!r}")


class _MovedModules(MetaPathFinder, Loader):
    """Resolve an old path to the current module itself, so that `mock.patch` works through either path."""

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if fullname in MOVED else None

    def exec_module(self, module: ModuleType) -> None:
        current = import_module(MOVED[module.__name__])
        for name, location in RELOCATED.get(module.__name__, {}).items():
            vars(current).setdefault(name, resolve_name(location))
        # A thread that imports the old path concurrently may already hold the placeholder.
        vars(module).update({name: value for name, value in vars(current).items() if not name.startswith("__")})
        sys.modules[module.__name__] = current


# First, because an upgraded checkout can keep an old package's directory, which Python imports as an empty namespace.
sys.meta_path.insert(0, _MovedModules())
