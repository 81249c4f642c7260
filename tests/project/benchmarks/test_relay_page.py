"""The relay benchmark's report shows each latency with its load. The input figures are synthetic."""

from dataclasses import replace

from benchmarks.page import render_tables
from tests.project.benchmarks.relay_figures import FIGURES


def test_every_latency_is_shown_with_its_rate() -> None:
    lines = FIGURES.page().splitlines()
    assert "| commit to start of work, idle | 11.0 / 33.0 | 300.0 / 550.0 |" in lines
    assert "| commit to start of work, 186 jobs a second | 5.0 / 20.0 | 300.0 / 550.0 |" in lines
    assert "| commit to start of work, a burst of 500 a second | 800.0 / 1500.0 | 900.0 / 1700.0 |" in lines
    assert any("at **2346 rows per second**" in line for line in lines)
    assert any("drains a backlog at 310 jobs a second" in line for line in lines)
    assert "Offered 186 a second, it starts 186. In the 2.0 s burst it starts 290 a second." in lines


def test_last_row_reports_idle_worker() -> None:
    assert FIGURES.last_line == (11.0, 33.0, 2345.6)
    assert replace(FIGURES, rates=(9.0, 1.0, 5.0)).last_line[2] == 5.0


def test_summary_has_a_column_for_each_broker() -> None:
    other = replace(FIGURES, broker="rabbitmq", rates=(1500.0,))
    lines = render_tables([*FIGURES.summarize(), *other.summarize()]).splitlines()
    assert lines[0] == "| Measure | Redis | RabbitMQ |"
    assert "| Rows published per second | 2346 | 1500 |" in lines
    assert "| The same without NOTIFY | 300.0 / 550.0 | 300.0 / 550.0 |" in lines
