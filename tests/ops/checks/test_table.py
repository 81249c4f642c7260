"""The checks are well formed, and their reference page is current."""

from harness.ops.checks.finding import AtStartup, Check, Severity
from harness.ops.checks.run import CHECKS, MODULES
from tests.ops.checks.table import table, written


def test_reference_page_is_current() -> None:
    assert written() == table(), "run: python -m tests.ops.checks.table"


def test_check_definition_is_consistent() -> None:
    for check in CHECKS.values():
        assert check.about
        assert check.diagnoses
        assert check.part in ("configuration", "database", "redis", "rabbitmq", "streams", "pubsub", "source_queues")
        for answer in check.diagnoses:
            assert (check.start is AtStartup.corrects) <= (answer.verdict is Severity.corrected), check.name
            assert answer.means.endswith("."), check.name
            assert answer.do, check.name


def test_check_names_are_unique() -> None:
    assert len(CHECKS) == sum(isinstance(one, Check) for module in MODULES for one in vars(module).values())
