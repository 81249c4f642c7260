"""Run a production mix of jobs, account for each, and plot the run over time.

Exits with 0 if no job breaks a promise and no measure gets worse. A run of under ten minutes is too short for a trend.
"""

import sys

from tests.campaigns.production.load import Shape
from tests.campaigns.production.run import soak
from tests.campaigns.production.trends import TITLES, compare, plot, worsened
from tests.campaigns.runner.command import Command, Report, Run
from tests.rigs.workers import ROOT

#: The fewest seconds over which trends are judged. Tables need several rounds of vacuum to reach their size.
SHORTEST_TREND = 600


def soak_and_plot(run: Run, shape: Shape) -> Report:
    result = soak(run, shape)
    file = ROOT / "build" / f"production-{run.broker}.svg"
    file.parent.mkdir(exist_ok=True)
    file.write_text(plot(result.samples, result.kills))
    run.log(f"plots: {file}")
    report = Report({"jobs": shape.jobs, "kills": len(result.kills), "pruned": result.pruned}, result.findings)
    if not report.broken and result.samples[-1].seconds >= SHORTEST_TREND:
        for name, (early, late) in compare(result.samples).items():
            run.log(f"{TITLES[name]}: {early:.1f} early, {late:.1f} late")
        report.findings["worse"] = worsened(result.samples)
    else:
        run.log("trends: not judged")
    return report


def main() -> int:
    command = Command("production", __doc__, default=["redis"])
    command.add_argument("--jobs", type=int, default=Shape.jobs, help="jobs to run (default: %(default)s)")
    command.add_argument("--tenants", type=int, default=Shape.tenants, help="their tenants (default: %(default)s)")
    options = command.parse()
    if options.jobs < 1000 or options.tenants < 1:
        command.error("a run needs at least 1000 jobs and one tenant")
    shape = Shape(options.jobs, options.tenants, window=min(Shape.window, options.jobs // 20))
    return command.run(lambda run: soak_and_plot(run, shape))


if __name__ == "__main__":
    sys.exit(main())
