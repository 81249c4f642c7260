"""The expiring claim with which Celery's Redis result backend lets one worker publish a chord's body."""

from typing import Any

from celery.backends.redis import RedisBackend

#: Seconds to wait beyond the expiry of another worker's claim.
_CLAIM_MARGIN = 5.0


def release_body(backend: Any, group: str) -> None:
    """Keep Celery from deleting a chord whose body was not published, so that the next delivery publishes it."""
    if isinstance(backend, RedisBackend):
        backend.client.delete(backend.get_key_for_group(group, ".c"))


def is_claimed(backend: Any, group: str) -> bool:
    """Return whether another worker holds the claim to publish the body. A dead worker's claim expires."""
    if not isinstance(backend, RedisBackend):
        return False
    claim = backend.client.get(backend.get_key_for_group(group, ".c"))
    return claim not in (None, b"done", "done") and bool(backend.client.exists(backend.get_key_for_group(group, ".s")))


def get_claim_timeout(backend: Any, body: Any) -> float:
    """Return the seconds after which another worker's claim on the body has certainly expired."""
    if not isinstance(backend, RedisBackend):
        return 0.0
    join_timeout = backend.app.conf.result_chord_join_timeout or 5.0
    return float(backend._chord_publish_claim_expires(max(5, int(join_timeout * 2)), body)) + _CLAIM_MARGIN
