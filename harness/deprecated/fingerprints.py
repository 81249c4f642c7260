"""Keep the fingerprints of errors that the harness raises, when their statements move.

An error without a frame of the application is identified by the file and function that raised it.
"""

from harness.deprecated.modules import get_released_path

#: `path:function` -> its released `file:function`, for functions that were renamed or changed modules.
RELEASED_FUNCTIONS = {
    "canvas/builtins.py:map_job": "map.py:map_job",
    "delivery/job.py:_get_attempt": "types.py:_get_attempt",
    "transaction/observer.py:before_commit": "transaction.py:_check_callbacks",
    "transaction/observer.py:reject": "transaction.py:reject",
    "transaction/observer.py:verify": "transaction.py:_verify",
    "transaction/proxy.py:_get_checked_out": "borrowed.py:_get_lent",
    "transaction/transaction.py:_commit": "transaction.py:commit",
}


def name_as_released(path: str, function: str) -> str:
    """Return the `file:function` of a fingerprint, for a function in the module at `path` in the package."""
    module = get_released_path("harness." + path.removesuffix(".py").replace("/", "."))
    return RELEASED_FUNCTIONS.get(f"{path}:{function}") or f"{module.rpartition('.')[2]}.py:{function}"
