"""The pages of the load test, and the work that each may cause. The campaign prints the current figures."""

from harness.ops.jobs.reading import ROW_LIMIT
from tests.features.history.sample import CHECKOUT

#: The dead letters, and the waiting jobs, for which the budgets are set.
SIZE = 1_000_000
#: The statements, rows and buffers of any page with an empty cache. It then also runs the queries that pages share.
COLD_BUDGET = (180, 200_000, 30_000)
#: Those of each page with a full cache, which leave about 50% to spare. {id} and {cause} are IDs, {large} is the
#: cause of a tenth of the dead letters, and {group} is a number that occurs in 100 errors.
BUDGETS = {
    "/": (30, 900, 600),
    "/causes": (4, 400, 400),
    "/causes/{cause}": (25, 500, 700),
    "/causes/{large}": (25, 16_000, 7_500),
    "/dead-letters?cause={large}&q=no+answer": (17, 45_000, 7_600),
    "/dead-letters": (11, 2_000, 1_000),
    "/dead-letters?q=timeout": (11, 3_500, 1_000),
    "/dead-letters?q=from+{group}+in": (13, 3_900, 3_600),
    "/dead-letters/{id}": (19, 300, 300),
    "/jobs?id=job-{id}": (26, 600, 2_300),
    "/inbox": (5, 200, 200),
    "/system": (6, 200, 200),
    "/audit": (7, 200, 300),
    "/api/v1/dead-letters?tenant=t7": (6, 1_800, 1_900),
    "/api/v1/dead-letters?argument=account:{id}": (6, 300, 300),
    "/api/v1/causes": (2, 200, 200),
    # No index holds the arguments of waiting tasks, so a search reads exactly the newest `ROW_LIMIT` besides.
    "/jobs?id=job-": (31, ROW_LIMIT + 13_000, 5_800),
    "/jobs?id={id}": (41, ROW_LIMIT + 9_700, 4_800),
    "/dead-letters?q=nowhere": (10, 6_700, 5_300),
    "/dead-letters?q=Timeout:+no+answer+from+{group}+in+10+s": (13, 3_900, 3_600),
    "/dead-letters?job=none": (4, 200, 300),
    "/dead-letters?reason=permanent": (4, 200, 300),
    "/jobs": (4, 200, 200),
    "/jobs?state=scheduled": (9, 600, 2_000),
    "/jobs?state=retrying": (9, 600, 2_000),
    "/jobs?state=held": (8, 600, 2_200),
    "/jobs?state=queued": (9, 5_100, 14_000),
    "/jobs?state=stuck": (8, 600, 2_400),
    "/jobs?state=tasks": (4, 200, 200),
    "/jobs?state=scheduled&tenant=t7&task=pay7": (9, 600, 2_300),
    "/jobs?id=wait-{id}": (35, 900, 4_300),
    "/jobs?state=scheduled&queue=none": (8, 400, 1_800),
    "/jobs?lease=lock:7": (8, 2_100, 2_500),
    "/api/v1/inbox": (5, 4_600, 1_800),
    "/api/v1/inbox?state=retrying&tenant=t7": (6, 500, 1_900),
    "/jobs?id=wait-": (28, 12_000, 7_200),
    "/limits": (4, 200, 300),
    "/trends": (2, 200, 200),
    "/trends?period=week": (2, 200, 200),
    "/trends?task=pay7&period=week": (2, 200, 200),
    "/trends?queue=payments&period=day": (2, 200, 200),
    "/api/v1/trends?task=pay7": (2, 200, 200),
    "/runs": (19, 200, 300),
    "/runs?q=order_id={id}": (13, 200, 200),
    "/runs?task=shop.sync&outcome=failed": (21, 200, 300),
    f"/runs?id={CHECKOUT}": (29, 700, 3_200),
    "/api/v1/runs": (12, 200, 300),
    f"/runs?q={CHECKOUT[:8]}": (15, 200, 300),
    "/runs?q=0b7": (22, 200, 200),
    "/trends?queue=payments&period=week": (2, 200, 200),
    "/workers": (4, 200, 200),
    "/schedule": (5, 200, 200),
}
PAGES = tuple(BUDGETS)
#: The pages that may grow with the tables, and why. Their budgets still apply.
MAY_GROW = {"/jobs?state=queued": "It sorts every job that is in flight, and one waiting job in a thousand is."}
