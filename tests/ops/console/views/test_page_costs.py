"""A cause's page costs the same at ten times the size, and the campaign's checks notice a page that does not."""

from benchmarks.console import build_figures
from tests.campaigns.console import costs
from tests.campaigns.console.costs import Cost, PageCost
from tests.campaigns.console.load import WAITING
from tests.ops.console.one_cause import fail
from tests.rigs.servers import run_sql


def test_cause_and_overview_read_no_more_at_ten_times_the_size(place):
    measured = []
    for count in (1200, 10_800):
        fail(place, count, "HTTP 503 for $")
        run_sql(place.url, "ANALYZE core.dead_letters")
        measured.append(costs.measure(place, {"cause": "/causes/1", "overview": "/"}))
    small, large = measured
    for page in small:
        assert large[page].cold.rows <= small[page].cold.rows + 500, (page, measured)


def test_search_reads_no_more_waiting_jobs_at_three_times_the_size(place, monkeypatch):
    monkeypatch.setattr("harness.store.message_search.WINDOW", 1000)
    monkeypatch.setattr("harness.ops.jobs.reading.ROW_LIMIT", 1000)
    measured = []
    for first, last in ((1, 7000), (7001, 21_000)):
        place.run(WAITING, first=first, last=last)
        run_sql(place.url, "ANALYZE core.inbox")
        measured.append(costs.measure(place, {"search": "/jobs?id=777"})["search"].warm)
    small, large = measured
    assert 1000 <= large.rows <= small.rows + 500, measured


def test_page_that_scans_a_table_is_reported():
    small, large = ({"/": PageCost(Cost(5, rows, 50), Cost(5, 10, 5))} for rows in (20_000, 250_000))
    assert list(costs.find_growth(small, small)) == list(costs.find_excess(small, batches=0)) == []
    assert list(costs.find_growth(small, large)) == [
        "/ (cold) has grown from (5, 20000, 50): 250,000 rows, expected at most 60,500"
    ]
    assert len(list(costs.find_excess(large, batches=0))) == 1


def test_benchmark_summarises_times_by_kind_of_page():
    figures = build_figures({"/": [0.01], "/jobs?id=7": [0.2, 0.4], "/runs?id=7": [0.3]}, 1000)
    medians = {figure.row: figure.value for figure in figures if figure.column == "Median, ms"}
    assert medians == {"Overview": "10", "Search for an ID": "300", "All pages": "200"}
