"""The name of a sender's open transaction, which a job's message carries. The SQL function `open_senders` reads it."""

import re
from typing import Literal, NamedTuple

#: The first key of a stand-in's advisory lock. The `LAST_SEND` numbers that follow it end the wait of one send each.
LOCK_CLASS = 1_785_000_000
#: The later sends of a transaction share this number. Its lock ends the wait of every send.
LAST_SEND = 500_000
#: The most transactions that one message names.
MAX_NAMES = 8
#: No transaction outlives its server, and a restored copy or a promoted standby has another start time.
SERVER = "extract(epoch FROM pg_postmaster_start_time())::text"
_NAME = re.compile(r"[0-9.]{1,20}/(xid|lock)/[1-9][0-9]{0,17}/[1-9][0-9]{0,5}")


class SenderName(NamedTuple):
    """A transaction on the server that started at `server`.

    Its `number` is its ID. If it has none yet and cannot be given one, that is the key of an advisory lock which
    stands in for it.
    """

    server: str
    kind: Literal["xid", "lock"]
    number: int

    def format(self, send: int) -> str:
        """Return the text for the messages of the transaction's `send`, counting from 1."""
        return f"{self.server}/{self.kind}/{self.number}/{send}"

    def get_release_lock(self, send: int) -> tuple[int, int]:
        """Return the advisory lock by which the sender says that it is waiting for the result of `send`."""
        return LOCK_CLASS + send, self.number % 2**31


def parse_names(header: object) -> tuple[str, ...]:
    """Return the names in a message's header. Anything else is ignored."""
    names = header.split(",", MAX_NAMES)[:MAX_NAMES] if isinstance(header, str) else ()
    return tuple(filter(_NAME.fullmatch, names))
