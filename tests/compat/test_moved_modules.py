"""What the last release stored under a module's path still means the same after the module has moved."""

import pickle
import subprocess
import sys
from importlib import import_module

import pytest

from harness import Batch, Job, Limit
from harness.core.outcome import Events
from harness.core.text import type_name
from harness.deprecated.imports import DISSOLVED, EXTRACTED, MOVED
from harness.features.sources.readers import Unreadable
from harness.relay.loop import Relay, Unroutable
from harness.store.dead_letters import Argument, Filter
from harness.store.inbox import Arrival, InboxRow
from harness.store.store import Store
from tests.compat.migration.releases import NoRelease, released
from tests.rigs.workers import ROOT

#: Pickles a limit, inbox records, and an instance and the stored type of each exception class outside the optional
#: packages.
PROGRAM = """
import dataclasses, pickle, sys
import harness.admin.service, harness.cli.main, harness.relay, harness.sources.intake, harness.store.migrations
from harness import Limit
from harness.core.text import type_name
from harness.sources.readers import Unreadable
from harness.store.inbox import Arrival, InboxRow

def find(base):
    for kind in base.__subclasses__():
        if kind.__module__.startswith("harness.") and not kind.__name__.startswith("_"):
            yield kind
        yield from find(kind)

kinds = {type_name(kind.__new__(kind)): kind for kind in find(BaseException)}
limit = Limit("api", key="{org}", concurrency=2, rate="10/s")
limit.allowance  # cached, and therefore pickled
names = {kind: [field.name for field in dataclasses.fields(kind)] for kind in (Arrival, InboxRow)}
records = [(kind(*fields), fields) for kind, fields in names.items()]  # each field holds its own name
sys.stdout.buffer.write(pickle.dumps({"limit": limit, "error": Unreadable("no ID"), "kinds": kinds, "rows": records}))
"""


@pytest.fixture(scope="module")
def pickled(tmp_path_factory):
    try:
        release = released("20e8a7ea", tmp_path_factory.mktemp("release"))
    except NoRelease as error:
        pytest.skip(str(error))
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=release.tree, env=release.environment())
    assert b"harness.core.limits" in output, "the release's code must have run"
    return pickle.loads(output)


@pytest.mark.process
def test_pickled_limit_loads(pickled):
    limit = Limit("api", key="{org}", concurrency=2, rate="10/s")
    assert (pickled["limit"], pickled["limit"].allowance) == (limit, limit.allowance)


@pytest.mark.process
def test_pickled_inbox_records_load(pickled):
    assert [type(record) for record, _ in pickled["rows"]] == [Arrival, InboxRow]
    for record, names in pickled["rows"]:
        assert [getattr(record, name) for name in names] == names


@pytest.mark.process
def test_pickled_exception_loads(pickled):
    assert (type(pickled["error"]), str(pickled["error"])) == (Unreadable, "no ID")


@pytest.mark.process
def test_exceptions_keep_their_stored_type(pickled):
    kinds = pickled["kinds"]
    assert kinds["harness.relay.Unroutable"] is Unroutable
    assert [type_name(kind.__new__(kind)) for kind in kinds.values()] == list(kinds)


@pytest.mark.parametrize("old", EXTRACTED)
def test_extracted_names_keep_their_old_path(old):
    new, names = EXTRACTED[old]
    for name in names:
        assert getattr(import_module(old), name) is getattr(import_module(new), name)
    assert not hasattr(import_module(old), "unknown")


def test_extracted_classes_are_pickled_under_their_released_path():
    job = Job("order-1", "pay", "pay", 1, 1, "order-1", "celery")
    values = [job, Batch([7], [job]), Filter(arguments=(Argument("order", 7),))]
    data = pickle.dumps(values)
    assert pickle.loads(data) == values
    assert [new for new, _ in EXTRACTED.values() if new.encode() in data] == []


def test_relay_passes_its_released_arguments_and_attributes_to_its_dispatcher():
    relay = Relay(None, Store.of("core"), "billing", print, Events(), batch=7, lease=8.0, outside=bool)
    relay.publish = list
    outlet = relay.dispatcher.outlet
    assert (outlet.publish, outlet.outside) == (list, bool)
    assert (relay.batch, relay.lease, relay.dispatcher.terms.lease) == (7, 8.0, 8.0)


def test_no_file_has_an_old_path():
    """The alias would hide it."""
    paths = [ROOT / module.replace(".", "/") for module in (*MOVED, *DISSOLVED)]
    assert [path for path in paths if path.with_suffix(".py").exists() or any(path.glob("*.py"))] == []
