"""A worker does not start on a library that has lost a private name which a guarantee rests on."""

import importlib
import shutil
import sys
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from pathlib import Path

import celery
import pytest
import sqlalchemy

from harness.ops.checks.private_names import PRIVATE_NAMES, find_used_names, private_names
from tests.rigs.workers import Worker

LIFECYCLE = "django_lifecycle.mixins"


@pytest.mark.parametrize("module", [module for module in PRIVATE_NAMES if module != LIFECYCLE])
def test_installed_library_uses_each_name(module):
    pytest.importorskip(module)
    assert PRIVATE_NAMES[module].keys() <= find_used_names(module)


def test_name_that_is_defined_but_no_longer_called_is_reported(tmp_path, monkeypatch):
    source = Path(importlib.import_module("celery.app.amqp").__file__).read_text()
    (tmp_path / "amqp.py").write_text(source.replace("self._create_task_sender()", "self._build_sender()"))
    changed = module_from_spec(spec_from_file_location("celery.app.amqp", tmp_path / "amqp.py"))
    monkeypatch.setitem(sys.modules, "celery.app.amqp", changed)
    [found] = private_names.function(None)
    assert found.startswith("celery.app.amqp no longer uses _create_task_sender")


@pytest.mark.parametrize("name", [None, *PRIVATE_NAMES[LIFECYCLE]])
def test_django_lifecycle_is_reported_only_if_it_has_renamed_a_name(name, tmp_path, monkeypatch):
    # Importing it would need Django's settings.
    package = find_spec("django_lifecycle") or pytest.skip("needs django-lifecycle")
    source = Path(package.origin).with_name("mixins.py").read_text()
    (tmp_path / "mixins.py").write_text(source.replace(f"self.{name}", "self._renamed"))
    changed = module_from_spec(spec_from_file_location(LIFECYCLE, tmp_path / "mixins.py"))
    monkeypatch.setitem(sys.modules, LIFECYCLE, changed)
    assert find_used_names(LIFECYCLE)
    found = [each.partition(",")[0] for each in private_names.function(None)]
    assert found == ([f"{LIFECYCLE} no longer uses {name}"] if name else [])


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize("name", ["_success_was_stored", "_retry_worker_lost"])
def test_worker_does_not_start_on_a_celery_that_has_renamed_a_method(name, database, redis_url, tmp_path):
    shutil.copytree(Path(celery.__file__).parent, tmp_path / "celery")
    request = tmp_path / "celery" / "worker" / "request.py"
    request.write_text(request.read_text().replace(name, "_renamed"))
    worker = Worker(redis_url, database, tmp_path / "worker.log", environment={"PYTHONPATH": str(tmp_path)})
    try:
        assert worker.launch().wait(120) != 0
    finally:
        worker.end()
    assert f"no longer uses {name}" in worker.text()


@pytest.mark.slow
@pytest.mark.process
def test_worker_does_not_start_on_a_sqlalchemy_that_has_renamed_a_guarded_method(database, redis_url, tmp_path):
    shutil.copytree(Path(sqlalchemy.__file__).parent, tmp_path / "sqlalchemy")
    session = tmp_path / "sqlalchemy" / "orm" / "session.py"
    session.write_text(session.read_text().replace("_delete_impl", "_renamed"))
    worker = Worker(redis_url, database, tmp_path / "worker.log", environment={"PYTHONPATH": str(tmp_path)})
    try:
        assert worker.launch().wait(120) != 0
    finally:
        worker.end()
    assert "no longer uses _delete_impl" in worker.text()
