"""Read a URL of one of the tests' own servers."""

from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener


def read_url(request: Request | str, timeout: float = 20) -> bytes:
    """Return the body, without going through a proxy. Raises HTTPError, whose connection is closed."""
    try:
        with build_opener(ProxyHandler({})).open(request, timeout=timeout) as response:
            return bytes(response.read())
    except HTTPError as error:
        error.close()
        raise
