"""Log text that a release documented stays searchable."""

from unittest.mock import Mock

from harness.core.outcome import Completed
from harness.db.errors import DatabaseUnavailable
from harness.delivery.outage import hold_during_outage


def test_outage_warning_contains_the_released_text(caplog):
    step = Mock(side_effect=[DatabaseUnavailable("connection refused"), Completed()])
    assert hold_during_outage(step, lambda: 60.0) == Completed()
    assert "database away" in caplog.text
