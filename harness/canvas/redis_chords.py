"""Make chord counting in Celery's Redis result backend safe to repeat.

Celery 5.7 counts each member once and guards the body with an expiring claim. Earlier versions do neither.
"""

from typing import Any

from celery import states
from celery.backends.redis import RedisBackend

HAS_CLAIMS = hasattr(RedisBackend, "_chord_publish_claim_expires")
#: Key suffixes of a chord: member results, members added later, and size.
_STATE_KEYS = (".j", ".t", ".s")
#: Seconds to wait beyond the expiry of another worker's claim.
_CLAIM_MARGIN = 5.0


def prepare_count(backend: Any, request: Any, state: str) -> bool:
    """Prepare to count a member that an earlier delivery may have counted.

    Returns:
        False if the member was counted with a different state and must be skipped. The first state wins.
    """
    if HAS_CLAIMS or not isinstance(backend, RedisBackend) or not request.group:
        return True
    client = backend.client
    key = backend.get_key_for_group(request.group, ".j")
    if client.exists(backend.get_key_for_group(request.group, ".j.unsent")):
        _rename_state(backend, request.group, ".unsent", "")
    score = "+inf" if request.group_index is None else request.group_index
    for entry in client.zrangebyscore(key, score, score) if backend._chord_zset else client.lrange(key, 0, -1):
        _, task_id, counted_state, _ = backend.decode(entry)
        if task_id != request.id:
            continue
        if (counted_state == states.SUCCESS) != (state == states.SUCCESS):
            return False
        if backend._chord_zset:
            client.zrem(key, entry)
        else:
            client.lrem(key, 1, entry)
    return True


def release_body(backend: Any, group: str) -> None:
    """Keep Celery from deleting a chord whose body was not published, so that the next delivery publishes it."""
    if not isinstance(backend, RedisBackend):
        return
    if HAS_CLAIMS:
        backend.client.delete(backend.get_key_for_group(group, ".c"))
    else:
        _rename_state(backend, group, "", ".unsent")


def is_claimed(backend: Any, group: str) -> bool:
    """Return whether another worker holds the claim to publish the body. A dead worker's claim expires."""
    if not isinstance(backend, RedisBackend):
        return False
    claim = backend.client.get(backend.get_key_for_group(group, ".c"))
    return claim not in (None, b"done", "done") and bool(backend.client.exists(backend.get_key_for_group(group, ".s")))


def get_claim_timeout(backend: Any, body: Any) -> float:
    """Return the seconds after which another worker's claim on the body has certainly expired."""
    if not (HAS_CLAIMS and isinstance(backend, RedisBackend)):
        return 0.0
    join_timeout = backend.app.conf.result_chord_join_timeout or 5.0
    return float(backend._chord_publish_claim_expires(max(5, int(join_timeout * 2)), body)) + _CLAIM_MARGIN


def _rename_state(backend: Any, group: str, old: str, new: str) -> None:
    with backend.client.pipeline() as pipeline:
        for key in _STATE_KEYS:
            pipeline.rename(backend.get_key_for_group(group, key + old), backend.get_key_for_group(group, key + new))
        pipeline.execute(raise_on_error=False)  # ".t" exists only after add_to_chord()
