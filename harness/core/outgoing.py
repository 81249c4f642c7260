"""Serialize a call whose validators may edit its arguments in place.

The call is first written from a copy, without any protection, which gives the message of releases up to 0.9.0. Only
an argument that was edited is then checked, so a validator that edits nothing is not called more often.

Edits that are harmless to repeat also reach the caller's value, so sending it again keeps an added ID or date.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, Protocol

from harness.core import marks
from harness.core.attached import Attached, get_former_reference
from harness.core.corrections import EditedValue
from harness.core.edits import Origins, copy_containers, is_edited, is_extended, may_edit
from harness.core.message import is_json
from harness.core.serialization import Adapter, validate_once, write_marked

Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class CallWriter(Protocol):
    """The part of a `Signature` that writes and validates a call, in place."""

    @property
    def store(self) -> object:
        """The store for attachments, or None if the call has none."""

    def upload(self, args: Sequence[Any], kwargs: Mapping[str, Any], first: int) -> Arguments:
        """Store the attachments."""

    def each(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], convert: Callable[[Adapter, Any], Any], first: int = 0
    ) -> Arguments:
        """Convert each argument."""

    def validate(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Arguments:
        """Validate the call."""

    def find_adapter(self, place: int | str) -> Adapter | None:
        """Return the adapter for a position or a keyword."""


@dataclass(frozen=True)
class Route:
    """How a call is sent.

    Attributes:
        first: The position of the first argument.
        validates: Whether the sender rejects invalid arguments.
        writes_again: Whether building the message writes the arguments a second time.
        can_send: Returns whether the message's serializer accepts a value.
    """

    first: int = 0
    validates: bool = False
    writes_again: bool = False
    can_send: Callable[[Any], bool] = lambda value: True


class WrittenCall(NamedTuple):
    """The arguments to send, and the form in which an earlier release may have stored their digest."""

    sent: Arguments
    former: Arguments
    is_corrected: bool = False


class _Forms(NamedTuple):
    """One argument as the caller passed it, its copy, and what was made of that copy at each stage."""

    original: Any
    edited: Any
    uploaded: Any
    written: Any
    is_edited_by_upload: bool = False


class _Choice(NamedTuple):
    """What to send for one argument, what 0.9.0 sends, and whether the caller's value gets the edits."""

    sent: Any
    released: Any
    is_corrected: bool = False
    shares_edits: bool = False


def write_call(writer: CallWriter, call: Arguments, copies: Arguments, route: Route) -> WrittenCall:
    """Write `call`, showing only its `copies` to the validators. A corrected call has yet to be validated."""
    originals = _by_place(call)
    edited = _by_place(copies)
    origins = {place: Origins(originals[place], edited[place]) for place in originals}
    uploaded = _by_place(writer.upload(*copies, route.first))
    uploadable = () if writer.store is None else originals
    edited_early = {place for place in uploadable if is_edited(originals[place], edited[place])}
    written = uploaded
    if not is_json(uploaded):
        written = _by_place(writer.each(*_as_call(uploaded), write_marked, route.first))
    error = None
    if route.validates:
        try:
            writer.validate(*_as_call(written))
        except Exception as raised:  # an edit may be the cause
            error = raised

    choices = {}
    for place, original in originals.items():
        forms = _Forms(original, edited[place], uploaded[place], written[place], place in edited_early)
        adapter = writer.find_adapter(place + route.first if isinstance(place, int) else place)
        validate = partial(validate_once, adapter) if adapter else partial(_validate_in_call, writer, originals, place)
        choices[place] = _choose(forms, adapter, EditedValue(original, validate, route.can_send), route)
    sent = _as_call({place: choice.sent for place, choice in choices.items()})
    for place, choice in choices.items():
        if choice.shares_edits:
            origins[place].apply_edits()

    if not any(choice.is_corrected for choice in choices.values()):
        if error is not None:
            raise error
        return WrittenCall(sent, copies)
    released = {place: marks.without_generated(choice.released) for place, choice in choices.items()}
    return WrittenCall(sent, _as_call(released), is_corrected=True)


def write_value(adapter: Adapter, value: Any) -> Any:
    """Like `write_marked`, for a hint whose validators may edit the value."""
    edited = copy_containers(value)
    written = write_marked(adapter, edited)
    route = Route()
    forms = _Forms(value, edited, edited, written)
    return _choose(forms, adapter, EditedValue(value, partial(validate_once, adapter), route.can_send), route).sent


def write_as_enqueued(adapter: Adapter, value: Any) -> Any:
    """Return what `enqueue` sends for a value that another route has sent untouched."""
    if marks.is_corrected(value) or not may_edit(adapter):
        return value
    edited = copy_containers(value)
    validate_once(adapter, edited)
    route = Route()
    forms = _Forms(value, edited, edited, edited)
    return _choose(forms, adapter, EditedValue(value, partial(validate_once, adapter), route.can_send), route).sent


def _choose(forms: _Forms, adapter: Adapter | None, value: EditedValue, route: Route) -> _Choice:
    if isinstance(forms.uploaded, Attached):  # it has chosen its own content
        if former := get_former_reference(forms.uploaded):
            return _Choice(forms.written, former, is_corrected=True)
        shares_edits = forms.is_edited_by_upload and value.is_settled(forms.edited)
        return _Choice(forms.written, forms.written, shares_edits=shares_edits)
    if not (forms.is_edited_by_upload or is_edited(forms.original, forms.edited)):
        return _Choice(forms.written, forms.written)
    if _has_only_defaults(forms, value):
        return _Choice(forms.written, forms.written, shares_edits=True)
    released = forms.written
    if route.writes_again and adapter is not None and not is_json(released):
        released = write_marked(adapter, copy_containers(released))
    is_dump = forms.written is not forms.edited and not forms.is_edited_by_upload
    if route.can_send(released) and _is_kept(forms.written, released, value, is_dump=is_dump):
        return _Choice(forms.written, released, shares_edits=value.is_settled(forms.edited))
    return _Choice(_correct(forms, value), released, is_corrected=True)


def _is_kept(written: Any, released: Any, value: EditedValue, *, is_dump: bool) -> bool:
    """Return whether a written value is right, and stays right when building the message writes it again."""
    if not value.is_kept_by(written, is_dump=is_dump):
        return False
    return not is_edited(written, released) or value.is_kept_by(released, is_dump=is_json(released))


def _has_only_defaults(forms: _Forms, value: EditedValue) -> bool:
    """Return whether the validators only filled missing keys of plain JSON, which needs no comparison of results."""
    is_plain = forms.written is forms.edited and not forms.is_edited_by_upload and is_json(forms.edited)
    return is_plain and is_extended(forms.original, forms.edited) and value.is_settled(forms.edited)


def _correct(forms: _Forms, value: EditedValue) -> Any:
    corrected = value.correct()
    found: marks.Marks = {**(marks.get_marks(corrected) or {}), "corrected": True}
    # A generated value may be all that is left of a replaced one, and then the digest needs it.
    if (generated := value.find_generated(forms.edited)) and is_extended(forms.original, corrected):
        found["generated"] = [*found.get("generated", ()), *generated]
    return marks.mark(corrected, found)


def _validate_in_call(writer: CallWriter, arguments: dict[int | str, Any], place: int | str, value: Any) -> Arguments:
    return writer.validate(*_as_call(copy_containers(arguments) | {place: value}))


def _by_place(call: Arguments) -> dict[int | str, Any]:
    return dict([*enumerate(call[0]), *call[1].items()])


def _as_call(arguments: dict[int | str, Any]) -> Arguments:
    args = tuple(value for place, value in arguments.items() if isinstance(place, int))
    return args, {place: value for place, value in arguments.items() if not isinstance(place, int)}
