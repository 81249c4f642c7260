"""Make libpq trust the authorities of a Python `SSLContext`. libpq reads them only from a file."""

import os
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

_DESCRIPTORS = "/proc/self/fd"


def choose_sslmode(value: ssl.SSLContext | bool) -> str:
    """Return the `sslmode` for this value of asyncpg's `ssl`."""
    if not value:
        return "disable"
    return "verify-full" if getattr(value, "verify_mode", True) else "require"


def has_libpq_roots() -> bool:
    """Return whether the user has given libpq authorities of its own, or a service file that may name them."""
    is_named = os.environ.get("PGSSLROOTCERT") or os.environ.get("PGSERVICE")
    return bool(is_named) or os.path.exists(os.path.expanduser("~/.postgresql/root.crt"))


def read_roots(value: ssl.SSLContext | bool) -> str:
    """Return the authorities that this value of asyncpg's `ssl` trusts, as PEM. It is empty if they are unknown."""
    if isinstance(value, bool):
        return _read_default_roots()
    if value.verify_flags & ssl.VERIFY_CRL_CHECK_LEAF:  # without its lists, a revoked certificate would pass
        return ""
    try:
        return "".join(map(_to_pem, value.get_ca_certs(binary_form=True)))
    except NotImplementedError:  # truststore leaves verification to the operating system
        return ""


_to_pem = cache(ssl.DER_cert_to_PEM_cert)


@cache
def _read_default_roots() -> str:
    """Read OpenSSL's default file and folder. A context would list neither the folder nor a self-signed server."""
    paths = ssl.get_default_verify_paths()
    files = [Path(paths.cafile)] if paths.cafile else []
    files += Path(paths.capath).glob("????????.[0-9]") if paths.capath else []
    roots = ""
    for file in files:
        with suppress(OSError):
            if (text := file.read_text("ascii", "ignore")) not in roots:
                roots += f"{text}\n"
    return roots


@contextmanager
def export_roots(roots: str) -> Iterator[str]:
    """Provide the path of a file that holds `roots`. On Linux it is in memory, as a container may be read-only."""
    if hasattr(os, "memfd_create") and os.access(_DESCRIPTORS, os.X_OK):
        with open(os.memfd_create("roots"), "w") as in_memory:
            print(roots, file=in_memory, flush=True)
            yield f"{_DESCRIPTORS}/{in_memory.fileno()}"
    else:
        with tempfile.NamedTemporaryFile("w", suffix=".crt") as on_disk:
            print(roots, file=on_disk, flush=True)
            yield on_disk.name
