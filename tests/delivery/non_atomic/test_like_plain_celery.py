"""Tasks that lose work in one transaction keep it with `atomic=False`, exactly as on plain Celery."""

import pytest

from tests.delivery.non_atomic.site import Site, open_site


class OwnCommits(Site):
    app = "tests.delivery.non_atomic.own_commits"


@pytest.mark.parametrize("mode", ["plain", "job"])
def test_rows_events_and_sends_survive(redis_url, database, tmp_path, monkeypatch, mode):
    monkeypatch.setenv("MODE", mode)
    (upload := tmp_path / "upload").write_text("document")
    with open_site(redis_url, database, tmp_path / "log", site_class=OwnCommits, concurrency=1) as site:
        site.send("consumes_upload", path=str(upload))
        site.send("records_events")
        site.send("sends_after_commit")
        site.wait_for_note("all", "follow-up")
        assert site.notes("all") == [
            *("document", "ended"),
            *("started", "row", "written", "ended"),
            *("row", "ended", "follow-up"),
        ]
        assert not upload.exists()
        assert len(site.state.letters()) == (2 if mode == "job" else 0)
