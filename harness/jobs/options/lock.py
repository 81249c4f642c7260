"""`lock=`: jobs with the same lock name exclude each other."""

from typing import Any

from harness.arguments.validation import Signature
from harness.core.errors import UsageError
from harness.jobs.options.keys import EXPECTED, KeyFunction, build_key_function, is_key_of, list_parameters
from harness.jobs.options.option import UNSET, Definition, Option, is_plain_class


class _Lock(Option):
    """The `lock` option, which ignores an application's own method or lock object of that name."""

    def declare(self, root: Any) -> None:
        pass

    def find(self, job: Any) -> Any:
        cls = job if isinstance(job, type) else type(job)
        owner = next((owner for owner in cls.__mro__ if "lock" in vars(owner)), None)
        if owner is None:
            return UNSET
        value = vars(owner)["lock"]
        if owner is not cls:
            if not isinstance(value, str) or not value:
                return UNSET
            if _has_fields(value) and not is_plain_class(owner):
                return value
            raise UsageError(
                f"{job.name}: lock is a job option, and also an attribute of {owner.__name__}. Rename that attribute. "
                "To use the option, pass lock= to the job's decorator."
            )
        if isinstance(value, str):
            return value
        if vars(cls).get("_decorated") and (callable(value) or not hasattr(super(cls, cls), "lock")):
            return value
        return UNSET

    def resembles(self, value: Any, signature: Signature) -> bool:
        if isinstance(value, list | tuple | set):
            return any(_has_fields(one) and is_key_of(one, signature) for one in value)
        return is_key_of(value, signature)


def _has_fields(value: Any) -> bool:
    try:
        return isinstance(value, str) and bool(list_parameters(value))
    except TypeError, ValueError:
        return False


def _build_lock(key: Any, definition: Definition) -> KeyFunction | None:
    return None if key is None else build_key_function(key, definition.signature, definition.name, "lock")


def _check(key: Any, definition: Definition) -> None:
    if _build_lock(key, definition) and definition.values["effects"] == "external" and definition.values["atomic"]:
        raise UsageError(
            f"{definition.name}: lock= cannot be combined with effects='external'. Add atomic=False, or use an "
            "ordering key instead."
        )


LOCK = _Lock(
    name="lock",
    type=Any,
    default=None,
    expected=EXPECTED,
    doc='a template such as `"account:{account_id}"`, or a function of some of the job\'s parameters. Jobs with the '
    "same lock name exclude each other until they commit or, with `atomic=False`, return. Waiting consumes no "
    "attempt.",
    conflicts={"together": "Use an ordering key instead."},
    check=_check,
    fields=lambda key, definition: {"lock": _build_lock(key, definition)},
)
