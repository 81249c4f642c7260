"""The definition of a case: its messages, its fault and the expected outcome."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from tests.rigs.raw_messages import Raw

if TYPE_CHECKING:
    from tests.campaigns.failures.rig import Rig

BROKERS = ("rabbitmq", "redis")
SIDES = ("harness", "plain")

Action = Callable[["Rig"], None]


@dataclass(frozen=True)
class Send:
    """`count` jobs, sent by name as an external producer would.

    `raw` is a message to send instead, or a factory for a large one. Missing ID and task headers are added unless
    `bare` is set. `ids` is a template in which `{id}` is a new ID. Each message is sent `copies` times.
    """

    task: str = "credit"
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    count: int = 1
    copies: int = 1
    ids: str = "{id}"
    raw: Raw | Callable[[], Raw] | None = None
    bare: bool = False
    options: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class Case:
    """A failure scenario. `before` runs before the messages are sent, `inject` after that, and `after` at the end.

    `way` numbers the failure mode. `effects`, `letters` (by reason) and `waiting` are the expected results on the
    harness, within `seconds`. `jobs` overrides the number of jobs implied by `send`. `settings` and `options` configure
    the worker, and `own` names the private servers that the case needs. With `enqueue`, the harness side sends through
    `harness.enqueue`.
    """

    name: str
    way: int
    description: str
    send: Sequence[Send] = (Send(),)
    effects: int = 1
    letters: Mapping[str, int] = field(default_factory=dict)
    waiting: int = 0
    jobs: int | None = None
    before: Action | None = None
    inject: Action | None = None
    after: Action | None = None
    settings: Mapping[str, Any] = field(default_factory=dict)
    options: Sequence[str] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    brokers: Sequence[str] = BROKERS
    own: frozenset[str] = frozenset()
    seconds: float = 40.0
    enqueue: bool = False
    #: Whether the case starts the worker itself.
    starts: bool = False

    @property
    def sent(self) -> int:
        return self.jobs if self.jobs is not None else sum(one.count for one in self.send)

    @property
    def shares(self) -> bool:
        """Whether the case can share a worker with others."""
        return not (self.settings or self.options or self.environment or self.own or self.starts)
