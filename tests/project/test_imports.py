"""The modules of the package import one another in one direction only."""

import subprocess
import sys

import grimp
import pytest


def test_no_import_cycles() -> None:
    """Type-only and function-level imports count too, because they would only hide a cycle."""
    graph = grimp.build_graph("harness", cache_dir=None)
    circles = {
        " → ".join((module, *back))
        for module in graph.modules
        for imported in graph.find_modules_directly_imported_by(module)
        if (back := graph.find_shortest_chain(importer=imported, imported=module))
    }
    assert not circles, "\n".join(sorted(circles))


@pytest.mark.process
def test_command_imports_no_extra_libraries() -> None:
    """This keeps startup close to that of `celery report`. Alembic alone would add a third of a second."""
    code = """if True:
        import sys
        import celery.bin.celery, harness.wiring
        from harness.ops.cli.main import _WHERE, harness as group
        before = set(sys.modules)
        for name in _WHERE.keys() - {"migrate", "dev"}:
            group.commands[name]
        print(*{name.partition(".")[0] for name in sys.modules.keys() - before})
    """
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert loaded.stdout.split() == ["harness"]
