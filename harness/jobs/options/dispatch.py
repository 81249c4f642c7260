"""`on_dead=` and `max_in_flight=`: when the relay may publish a job."""

from typing import get_args

from pydantic import PositiveInt

from harness.delivery.types import OnDead
from harness.jobs.options.option import Option

ON_DEAD = Option(
    name="on_dead",
    type=OnDead,
    default="go_on",
    expected=f"one of {', '.join(get_args(OnDead))}",
    doc='whether later jobs with the same `ordering_key` continue after a dead letter (`"go_on"`, the default) or '
    'wait until it is closed (`"block"`).',
    shares_transaction=True,
)
MAX_IN_FLIGHT = Option(
    name="max_in_flight",
    type=PositiveInt | None,
    default=None,
    expected="a whole number above 0, or None",
    doc="maximum number of inbox rows published but not finished. Defaults to `harness_max_in_flight`.",
    shares_transaction=True,
)
