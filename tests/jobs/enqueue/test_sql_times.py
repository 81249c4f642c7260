"""The SQL function accepts times that Python cannot represent, and no driver has to read them."""

from contextlib import closing

import pytest
from celery import Celery
from sqlalchemy import make_url, text

from harness import Harness
from harness.brokers.messages import parse_timestamp
from tests.features.limits.lines import Line

TIMES = {
    "earliest": "eta => '-infinity'",
    "ancient": "eta => '0100-01-01 BC'",
    "never": "eta => 'infinity'",
    "distant": "eta => '20000-01-01'",
    "delayed": "delay => '100000 years'",
    "lasting": "expires => 'infinity'",
    "expired": "expires => '-infinity'",
}


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_time_outside_pythons_range_holds_up_no_job(database, driver):
    url = make_url(database).set(drivername=f"postgresql+{driver}").render_as_string(hide_password=False)
    with closing(Harness(Celery("shop", broker="memory://", set_as_current=False), database_url=url)) as harness:
        with harness.database.begin() as session:
            for job_id, time in TIMES.items():
                session.execute(text(f"SELECT core.enqueue('shop', 'pay', 'jobs', job_id => '{job_id}', {time})"))
        (line := Line(harness)).send([])
        expiries = {row.job_id: parse_timestamp(row.message.headers["expires"]) for row in line.published}
        years = {job_id: expiry and expiry.year for job_id, expiry in expiries.items()}
        assert years == {"earliest": None, "ancient": None, "lasting": 9999, "expired": 1970}
        assert [harness.status(job_id).state for job_id in TIMES] == ["waiting"] * len(TIMES)
