"""No worker deletes a plain task's inbox row, so the relay does, but only after the broker's confirm."""

from unittest.mock import Mock

import pytest

from tests.rigs.dead_letters import SERVICE
from tests.rigs.publishing import assemble_relay, row_by_row


def test_row_of_a_plain_task_stays_until_the_broker_confirms_it(place):
    place.wait("mail")
    publish = row_by_row(Mock(side_effect=[ConnectionError("no confirm"), None]))
    relay = assemble_relay(place.database, place.store, SERVICE, publish, place.events, outside=lambda row: True)
    with pytest.raises(ConnectionError, match="no confirm"):
        relay.step()
    assert place.waiting("mail") is not None
    assert relay.step() == 1
    assert place.waiting("mail") is None
