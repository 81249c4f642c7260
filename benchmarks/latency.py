"""A TCP proxy that makes a local server as far away as one across a network."""

import socket
import socketserver
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from urllib.parse import urlsplit


@contextmanager
def delayed(url: str, seconds: float) -> Iterator[str]:
    """Yield a URL for the same server at which each response arrives `seconds` later."""
    parts = urlsplit(url)

    class Connection(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with socket.create_connection((parts.hostname, parts.port or 5432)) as server:
                threading.Thread(target=_copy, args=(self.request, server, 0.0), daemon=True).start()
                _copy(server, self.request, seconds)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Connection) as proxy:
        proxy.daemon_threads = True
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        login, at, _ = parts.netloc.rpartition("@")
        try:
            yield parts._replace(netloc=f"{login}{at}127.0.0.1:{proxy.server_address[1]}").geturl()
        finally:
            proxy.shutdown()


def _copy(source: socket.socket, target: socket.socket, delay: float) -> None:
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(1 << 16):
            if delay:
                time.sleep(delay)
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
