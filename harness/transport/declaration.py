"""The answer to a queue's declaration."""

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

from amqp.protocol import queue_declare_ok_t


class Declaration(Sequence[Any]):
    """Stands in for `queue_declare_ok_t`, and counts the queue's messages when that field is first read.

    kombu's entities declare a queue before they send to it, and ignore the answer. A send must not pay for a count.
    """

    consumer_count = 0

    def __init__(self, queue: str, count_messages: Callable[[str], int]) -> None:
        self.queue = queue
        self._count_messages = count_messages

    @cached_property
    def message_count(self) -> int:
        return self._count_messages(self.queue)

    def __len__(self) -> int:
        return len(queue_declare_ok_t._fields)

    def __getitem__(self, index: Any) -> Any:
        return self.queue if index == 0 else self._read()[index]

    def __eq__(self, other: object) -> bool:
        return bool(self._read() == other)

    def __hash__(self) -> int:
        return hash(self._read())

    def __repr__(self) -> str:
        return repr(self._read())

    def _asdict(self) -> dict[str, Any]:
        return dict(self._read()._asdict())

    def _read(self) -> Any:
        return queue_declare_ok_t(self.queue, self.message_count, self.consumer_count)
