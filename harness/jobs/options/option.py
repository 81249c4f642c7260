"""`Option`, the declaration of one job option, and `Definition`, the job that it is checked against."""

import functools
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from celery import Task
from pydantic import TypeAdapter, ValidationError

from harness.arguments.validation import Signature
from harness.core.errors import UsageError
from harness.core.text import safe_repr

#: Returned by `Option.find` if the job does not set the option.
UNSET: Any = object()


@dataclass(frozen=True)
class Definition:
    """A job's class, or its instance once the settings are known, with the validated value of every option."""

    job: Any
    signature: Signature
    values: Mapping[str, Any]

    @property
    def name(self) -> str:
        return str(self.job.name)

    @property
    def shares_transaction(self) -> bool:
        return self.values["together"] is not None or self.signature.batch_parameter is not None


@dataclass(frozen=True, eq=False, kw_only=True)
class Option:
    """One option of `@harness.job`.

    Attributes:
        type: An annotation, which pydantic validates strictly.
        expected: Describes `type`, to complete "it must be …".
        doc: The option's entry in the reference.
        conflicts: The options that cannot be used with this one, each with a sentence of advice.
        shares_transaction: Whether a job that uses it may also use `together=` or `Batch`.
        in_use: Whether a value activates the option. By default, any other than `default` does.
        check: Raises a `HarnessError` if the value does not suit the job. Called for every job at definition time.
        fields: Returns the option's fields of `JobSpec`. By default, that is the field of the same name. The `steps`
            of all options are concatenated.
        check_send: Takes the task's name and a message's options, and raises `UsageError` if they rule each other out.
        stores_sends: Whether sending a job that uses it writes an inbox row instead of publishing a message.
        attribute: Where the value is kept, if a method of `Task` has the option's name.
        from_plain_classes: Whether a class written for plain tasks can set it.
    """

    name: str
    type: Any
    default: Any
    expected: str
    doc: str
    conflicts: Mapping[str, str] = field(default_factory=dict)
    shares_transaction: bool = False
    in_use: Callable[[Any], bool] | None = None
    check: Callable[[Any, Definition], object] | None = None
    fields: Callable[[Any, Definition], Mapping[str, Any]] | None = None
    check_send: Callable[[str, Mapping[str, Any]], None] | None = None
    stores_sends: bool = False
    attribute: str | None = None
    from_plain_classes: bool = False

    def declare(self, root: Any) -> None:
        """Give `JobTask` the option's default as an attribute."""
        if self.name not in vars(Task) or self.attribute:
            setattr(root, self.attribute or self.name, self.default)

    def find(self, job: Any) -> Any:
        """Return the value as the job or its class gives it, or `UNSET`."""
        name = self.attribute or self.name
        owners = job.__mro__ if isinstance(job, type) else (job, *type(job).__mro__)
        for owner in owners:
            if name in vars(owner) and (self.from_plain_classes or not is_plain_class(owner)):
                return get_declared(owner, name)
        return UNSET

    def read(self, job: Any) -> Any:
        """Return the job's validated value. Raises `UsageError` for an invalid one."""
        value = self.find(job)
        if value is UNSET or value is self.default:
            return self.default
        try:
            return self._adapter.validate_python(value, strict=True)
        except ValidationError:
            raise UsageError(f"{job.name}: {self.name}={safe_repr(value)}: it must be {self.expected}.") from None

    def accepts(self, value: Any) -> bool:
        """Return whether `value` has the option's type."""
        try:
            self._adapter.validate_python(value, strict=True)
        except ValidationError:
            return False
        return True

    def resembles(self, value: Any, signature: Signature) -> bool:
        """Return whether `value`, given under a similar name, was probably meant for this option."""
        return value is not None and self.accepts(value)

    def is_used(self, value: Any) -> bool:
        return self.in_use(value) if self.in_use else bool(value != self.default)

    def build_fields(self, definition: Definition) -> Mapping[str, Any]:
        value = definition.values[self.name]
        return self.fields(value, definition) if self.fields else {self.name: value}

    @functools.cached_property
    def _adapter(self) -> TypeAdapter[Any]:
        return TypeAdapter(self.type)


class NewOption(Option):
    """An option whose name an application may also use for an attribute of a class written for plain tasks.

    `JobTask` has no attribute for it, which would hide the application's: read it from the job's spec.
    """

    def declare(self, root: Any) -> None:
        pass

    def resembles(self, value: Any, signature: Signature) -> bool:
        return value is True or super().resembles(value, signature)  # True is the usual guess for any option

    def find(self, job: Any) -> Any:
        """Return the job's value, or `UNSET`. Raises `UsageError` if it may be the application's own attribute."""
        cls = job if isinstance(job, type) else type(job)
        owners = [owner for owner in cls.__mro__ if self.name in vars(owner)]
        if not owners:
            return UNSET
        plain = {base for one in cls.__mro__ if is_plain_class(one) for base in one.__mro__}
        owner = owners[0]
        value = get_declared(owner, self.name)
        if _is_method(owner, self.name) and not vars(owner).get("_decorated"):
            return UNSET
        if owner in plain:
            if value is not None and self.accepts(value) and self.is_used(value):
                raise self._build_clash_error(cls, owner)
            return UNSET
        hidden = next((one for one in owners if one in plain and not _is_method(one, self.name)), None)
        if hidden is not None and not is_harness_object(value):
            raise self._build_clash_error(cls, hidden)
        if not self.accepts(value):
            raise UsageError(
                f"{job.name}: {self.name}={safe_repr(value)}: it must be {self.expected}. If it is your own "
                "attribute, rename it."
            )
        return value

    def _build_clash_error(self, job: Any, owner: type) -> UsageError:
        return UsageError(
            f"{job.name}: {self.name} is a job option, and also an attribute of {owner.__name__}, which was written "
            "for plain tasks. Rename that attribute. To use the option, set it on the job or on a subclass of JobTask."
        )


def no_fields(value: Any, definition: Definition) -> Mapping[str, Any]:
    """Serve as `Option.fields` for an option that adds nothing to the spec."""
    return {}


def is_plain_class(owner: Any) -> bool:
    """Return whether `owner` is a task class written for plain tasks, on which `policy` may mean anything."""
    return isinstance(owner, type) and issubclass(owner, Task) and not hasattr(owner, "_retry_only")


def get_declared(owner: Any, name: str) -> Any:
    """Return an attribute without binding it, as `getattr` would bind a function to the task."""
    value = vars(owner)[name]
    return value.__func__ if isinstance(value, staticmethod) else value


def is_own_attribute(task: type[Task], name: str) -> bool:
    """Return whether one of the application's base classes of `task` defines an attribute of this name."""
    return any(name in vars(base) for base in task.__mro__[1:] if base not in Task.__mro__)


#: The warnings about definitions that this process has logged.
logged_warnings: set[str] = set()


@functools.cache
def warn_once(message: str) -> None:
    logged_warnings.add(message)
    logging.getLogger("harness").warning("%s", message)


def _is_method(owner: type, name: str) -> bool:
    return hasattr(vars(owner)[name], "__get__")


def is_harness_object(value: Any) -> bool:
    """Return whether `value` is or holds an instance of one of this package's classes, which leaves no doubt."""
    values = value if isinstance(value, list | tuple) else (value,)
    return any(type(one).__module__.startswith("harness.") for one in values)
