"""Sample results of the relay benchmark."""

from benchmarks.relay.figures import Figures, Sizes
from benchmarks.relay.measure import Backlog, Latency, StartLatency

FAST, SLOW = Latency(5.0, 20.0), Latency(300.0, 550.0)
FIGURES = Figures(
    broker="redis",
    sizes=Sizes(rows=20_000, waiting=1_000_000, singles=200),
    rates=(2000.0, 2345.6, 2400.0),
    published=(FAST, SLOW),
    published_busy=(FAST, SLOW),
    begun=(StartLatency(Latency(11.0, 33.0), 20, 20), StartLatency(SLOW, 20, 20)),
    worker=310.0,
    begun_busy=(StartLatency(FAST, 186, 186), StartLatency(SLOW, 186, 186)),
    begun_burst=(StartLatency(Latency(800.0, 1500.0), 500, 290), StartLatency(Latency(900.0, 1700.0), 500, 280)),
    keyed={1: (70.0, 2.0), 100: (140.0, 160.0)},
    backlog=Backlog(1_000_000, 1500.0, 111.0, 110.0),
)
