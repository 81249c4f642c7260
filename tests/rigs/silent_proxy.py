"""A TCP proxy that stops forwarding without closing anything, as a hung proxy or a partition does."""

import contextlib
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass, field

from tests.rigs.proxy import Proxy


@dataclass(eq=False)
class Link:
    """One connection. While a direction is shut, its data and its end are held back."""

    #: The client's port.
    port: int
    is_listening: bool = False
    requests: threading.Event = field(default_factory=threading.Event)
    replies: threading.Event = field(default_factory=threading.Event)

    def open(self) -> None:
        self.requests.set()
        self.replies.set()

    def shut(self) -> None:
        self.requests.clear()
        self.replies.clear()


class SilentProxy(Proxy):
    """`on_request` is called with each link and request. If it returns True, that request passes in any case."""

    def __init__(self, url: str) -> None:
        self.links: list[Link] = []
        self.on_request: Callable[[Link, bytes], bool | None] = lambda link, data: None
        self.accepting = threading.Event()
        self.accepting.set()
        super().__init__(url)

    def shut_open_links(self) -> None:
        for link in self.links.copy():
            link.shut()

    def resume(self) -> None:
        """Deliver all that was held back."""
        self.accepting.set()
        for link in self.links.copy():
            link.open()

    def close(self) -> None:
        self.on_request = lambda link, data: None
        self.resume()
        super().close()

    def _serve(self, client: socket.socket) -> None:
        self.accepting.wait()
        with client, contextlib.suppress(OSError), socket.create_connection(self._target) as server:
            link = Link(client.getpeername()[1])
            link.open()
            self.links.append(link)
            self._open.add(server)
            replies = threading.Thread(target=_forward, args=(server, client, link.replies, lambda data: False))
            replies.start()
            _forward(client, server, link.requests, lambda data: self._inspect(link, data))
            replies.join()
            self._open.discard(server)
            self.links.remove(link)

    def _inspect(self, link: Link, data: bytes) -> bool:
        link.is_listening |= b'LISTEN "' in data
        return bool(self.on_request(link, data))


def _forward(
    source: socket.socket, target: socket.socket, gate: threading.Event, passes: Callable[[bytes], bool]
) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 20):
            if not passes(data):
                gate.wait()
            target.sendall(data)
    gate.wait()
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
