"""A worker does not start on a library that has lost a private name which a guarantee rests on."""

import importlib
import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

import pytest

from harness.ops.checks.private_names import PRIVATE_NAMES, find_used_names, private_names


@pytest.mark.parametrize("module", PRIVATE_NAMES)
def test_installed_library_uses_each_name(module):
    importlib.import_module(module)
    assert PRIVATE_NAMES[module].keys() <= find_used_names(module)


def test_name_that_is_defined_but_no_longer_called_is_reported(tmp_path, monkeypatch):
    source = Path(importlib.import_module("celery.app.amqp").__file__).read_text()
    (tmp_path / "amqp.py").write_text(source.replace("self._create_task_sender()", "self._build_sender()"))
    changed = module_from_spec(spec_from_file_location("celery.app.amqp", tmp_path / "amqp.py"))
    monkeypatch.setitem(sys.modules, "celery.app.amqp", changed)
    [found] = private_names.function(None)
    assert found.startswith("celery.app.amqp no longer uses _create_task_sender")
