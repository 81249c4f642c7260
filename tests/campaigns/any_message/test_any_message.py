"""A seeded slice of the campaign."""

from tests.campaigns.any_message.items import WAYS
from tests.campaigns.any_message.run import Trial, generate
from tests.transport.site import open_site


def test_no_item_stops_the_worker_or_vanishes(servers, tmp_path):
    with open_site(servers, tmp_path) as site:
        trial = Trial(site)
        for item in generate(1, 80):
            trial.run(item)
            assert trial.violations == []
    assert {way for way, _ in trial.outcomes} == {*WAYS}
    assert {"ran", "dead letter", "waits"} <= {outcome for _, outcome in trial.outcomes}
