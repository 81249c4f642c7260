"""Read a URL of one of the tests' own servers."""

from functools import cache
from urllib.error import HTTPError
from urllib.request import OpenerDirector, ProxyHandler, Request, build_opener


def read_url(request: Request | str, timeout: float = 20) -> bytes:
    """Return the body, without going through a proxy. Raises HTTPError, whose connection is closed."""
    try:
        with _get_opener().open(request, timeout=timeout) as response:
            return bytes(response.read())
    except HTTPError as error:
        error.close()
        raise


@cache
def _get_opener() -> OpenerDirector:
    """Build the opener once. It loads the system's certificates, which costs far more than a request."""
    return build_opener(ProxyHandler({}))
