"""Group 16: forged messages."""

import zlib

from tests.campaigns.failures.case import Case, Send
from tests.rigs.raw_messages import Raw, body

_GZIP = {"compression": "application/x-gzip"}


def bomb(megabytes: int) -> bytes:
    """Build a compressed JSON body that expands to `megabytes`, without holding it uncompressed."""
    packer, part = zlib.compressobj(9), b"y" * (1 << 20)
    start = packer.compress(b'[[], {"x": "') + packer.flush(zlib.Z_FULL_FLUSH)
    packed = packer.compress(part) + packer.flush(zlib.Z_FULL_FLUSH)  # self-contained, so it can be repeated
    checksum = zlib.adler32(b'[[], {"x": "')
    for _ in range(megabytes):
        checksum = zlib.adler32(part, checksum)
    end = b'"}, {}]'
    finish = (packer.compress(end) + packer.flush())[:-4]
    return start + packed * megabytes + finish + zlib.adler32(end, checksum).to_bytes(4, "big")


def claims(
    name: str, description: str, headers: dict[str, object], effects: int = 1, letters: dict[str, int] | None = None
) -> Case:
    return Case(name, 16, description, [Send(raw=Raw(body(), headers))], effects, letters or {})


CASES = [
    claims(
        "forged relay headers",
        "claims to come from the relay, but has no inbox row",
        {"harness_generation": "7", "harness_dispatch": "3", "harness_consumer": "failures/credit"},
        0,
        {"outcome_unknown": 1},
    ),
    claims(
        "forged attempt number",
        "claims to be the 99th attempt",
        {"retries": 99, "harness_generation": "0", "harness_dispatch": "99"},
    ),
    claims(
        "forged consumer",
        "claims to be a job of another service",
        {"harness_generation": "7", "harness_consumer": "billing/charge"},
    ),
    claims("forged tenant", "names a tenant of 100,000 characters", {"harness_tenant": "x" * 100_000}),
    claims("forged replay", "claims to be an operator's replay", {"harness_replay": "1", "harness_generation": "1"}),
    claims(
        "forged ignored expiry",
        "asks that its expiry be ignored",
        {"harness_ignores": "expires eta", "expires": "2020-01-01T00:00:00+00:00"},
        0,
        {"expired": 1},
    ),
    Case(
        "task that is no job",
        16,
        "names a built-in Celery task",
        [Send("celery.backend_cleanup"), Send("no_job")],
        0,
        jobs=0,
    ),
    Case(
        "50 MB",
        16,
        "a 50 MB string",
        [Send("echo", raw=lambda: Raw(body((), {"x": "y" * 50_000_000})))],
        seconds=90,
        # A busy machine may take longer than the four seconds of the other cases to read it.
        environment={"FAILURES_VISIBILITY": "60"},
    ),
    Case(
        "compressed bomb",
        16,
        "1 GB in 1 MB",
        [Send("echo", raw=lambda: Raw(bomb(1024), _GZIP)), Send()],
        1,
        {"undecodable": 1},
        seconds=90,
        settings={"worker_redirect_stdouts": False},
        environment={"FAILURES_VISIBILITY": "20"},  # under load, decompressing outlasts the usual 4 seconds
    ),
]
