"""Store a job's first result in Celery's Redis backend with one command.

Celery sends GET, so as not to overwrite a success, and then MULTI, SETEX, PUBLISH and EXEC. That is a quarter of a
short job's CPU time. The stored and published bytes are the same either way.
"""

from typing import Any
from weakref import WeakSet

from celery import states
from redis.exceptions import RedisError, ResponseError

#: KEYS: the result's key. ARGV: its value, then the options of SET.
_STORE = "return redis.call('SET', KEYS[1], unpack(ARGV)) and redis.call('PUBLISH', KEYS[1], ARGV[1])"
_without_scripts: WeakSet[Any] = WeakSet()


def store_if_absent(backend: Any, request: Any, result: Any) -> bool:
    """Store and publish a success if the job has no state yet. Return False to leave it to `backend.store_result`."""
    if not _is_stock_redis(backend) or backend in _without_scripts:
        return False
    meta = backend._get_result_meta(backend.encode_result(result, states.SUCCESS), states.SUCCESS, None, request)
    key, value = backend.get_key_for_task(request.id), backend.encode(meta | {"task_id": request.id})
    expiry = ("EX", backend.expires) if backend.expires else ()
    try:
        return backend.client.eval(_STORE, 1, key, value, "NX", *expiry) is not None
    except RedisError as error:
        if isinstance(error, ResponseError):
            _without_scripts.add(backend)
        return False


def _is_stock_redis(backend: Any) -> bool:
    """Return whether this is Celery's own Redis or Sentinel backend, neither subclassed nor patched."""
    return type(backend).__module__ == "celery.backends.redis" and all(
        getattr(method, "__globals__", {}).get("__package__") == "celery.backends"
        for method in (backend.store_result, backend._store_result, backend.set, backend._set)
    )
