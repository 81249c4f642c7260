"""The options and markers with which the Makefile selects and follows a run."""

import pytest

from tests.suites.durations import STORED, Recorder
from tests.suites.schedule import Scheduler, parse_part
from tests.suites.selection import SHORT, Suite, choose_suite

#: The options -m, -k and --lf.
SELECTORS = ("markexpr", "keyword", "lf")


def add_options(parser: pytest.Parser) -> None:
    parser.addoption("--part", default="1/1", help="run one part of the selected files, such as 1/3")
    parser.addoption("--record-durations", action="store_true", help=f"update {STORED}")
    parser.addoption("--live-failures", action="store_true", help="print each failure when it happens")


def configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "extended: not in `make test` (marked by conftest; see suites/short.txt)")
    config.addinivalue_line("markers", "exhaustive: not in .ci/run (marked by conftest; see suites/exhaustive.toml)")
    config.pluginmanager.register(Scheduler(parse_part(config.option.part)))
    if hasattr(config, "workerinput"):  # xdist's controller receives every report
        return
    if config.option.record_durations:
        config.pluginmanager.register(Recorder(config.rootpath))
    if config.option.live_failures:
        config.pluginmanager.register(LiveFailures(config))


def default_to_short_suite(config: pytest.Config) -> None:
    """Select the short suite if the command has neither a path nor a selection. Every test would take hours."""
    is_at_top = config.invocation_params.dir in (config.rootpath, config.rootpath / "tests")
    has_path = config.args_source is pytest.Config.ArgsSource.ARGS or not is_at_top
    if has_path or config.option.part != "1/1" or any(config.getoption(name, None) for name in SELECTORS):
        return
    config.args = [str(config.rootpath / path) for path in sorted(SHORT)]
    config.option.markexpr = "not extended"
    config.pluginmanager.register(ShortSuiteNotice())


class ShortSuiteNotice:
    """A plugin that says what a bare `pytest` runs, before and after the run."""

    TEXT = "No path or selection was given, so this is the short suite. `make test-all` runs every test."

    def pytest_report_header(self) -> str:
        return self.TEXT

    def pytest_terminal_summary(self, terminalreporter) -> None:
        terminalreporter.write_line(self.TEXT, yellow=True)


def mark_suites(items: list[pytest.Item]) -> None:
    """Mark the tests for `-m`, and have their reports name their suite."""
    collected = {item.nodeid for item in items}
    for item in items:
        suite = choose_suite(item, collected)
        item.user_properties.append(("suite", suite.value))
        if suite is not Suite.short:
            item.add_marker("extended")
        if suite is Suite.exhaustive:
            item.add_marker("exhaustive")


class LiveFailures:
    """A plugin that prints a failure at once, since pytest's summary may be an hour away."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            terminal = self._config.get_terminal_writer()
            terminal.line(f"\nFAILED {report.nodeid} ({report.when})", red=True)
            terminal.line(report.longreprtext)
            terminal.flush()
