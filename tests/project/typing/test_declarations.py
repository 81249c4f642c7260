"""What is declared only for mypy exists at run time, and the corrections reach the stubs."""

import ast
import runpy
from pathlib import Path

from celery import Celery

from harness import Harness, JobTask

ROOT = Path(__file__).parents[3]


def test_job_has_every_declared_attribute() -> None:
    harness = Harness(Celery("declared", set_as_current=False), database_url="postgresql://localhost/unused")

    @harness.job(shared=False)
    def job() -> None: ...

    corrections = ast.parse((ROOT / "stubs" / "corrections.pyi").read_text()).body
    task = next(node for node in corrections if getattr(node, "name", "") == "Task")
    declared = [*JobTask.__annotations__, *(line.target.id for line in task.body if isinstance(line, ast.AnnAssign))]
    # Only a job that sets the option `validate` may have that attribute.
    assert [name for name in declared if not hasattr(job, name)] == ["validate"]


def test_correction_replaces_and_adds_members_and_keeps_the_others() -> None:
    merge = runpy.run_path(str(ROOT / "stubs" / "plugin.py"))["merge"]
    stub = """
class Request(Base):
    id: str
    @property
    def pid(self) -> str: ...
    @pid.setter
    def pid(self, value: str) -> None: ...
    name: str
"""
    correction = "import os\nclass Request:\n    pid: int\n    _app: Celery"
    expected = "import os\nclass Request(Base):\n    id: str\n    pid: int\n    name: str\n    _app: Celery"
    merged = merge(ast.parse(stub).body, ast.parse(correction).body)
    assert list(map(ast.dump, merged)) == list(map(ast.dump, ast.parse(expected).body))
