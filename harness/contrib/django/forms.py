"""Forms of the dead letter admin."""

from typing import Any

from django import forms

from harness.failures.failure import Reason
from harness.ops.letters.bulk import MAX_BULK
from harness.ops.request import LARGEST, InvalidRequest, Selection, read_selection
from harness.outcomes.state import DEAD_LETTER_STATUSES
from harness.store.dead_letter_search import Filter


class FilterForm(forms.Form):
    """The filters of the list, and its page cursor."""

    status = forms.ChoiceField(
        required=False, choices=[*((status, status.replace("_", " ")) for status in DEAD_LETTER_STATUSES), ("", "any")]
    )
    reason = forms.TypedChoiceField(
        required=False, coerce=Reason, choices=[("", "any"), *((str(reason), str(reason)) for reason in Reason)]
    )
    task = forms.CharField(required=False)
    tenant = forms.CharField(required=False)
    job_id = forms.CharField(required=False, label="Job ID")
    before = forms.IntegerField(required=False, min_value=1, max_value=LARGEST, widget=forms.HiddenInput)

    def to_filter(self) -> Filter:
        return Filter(**{name: value for name, value in self.cleaned_data.items() if value and name != "before"})


class SelectionField(forms.Field):
    """Dead letters as `id:replays`. The replay count lets an action detect that the page was out of date.

    One value may hold several, separated by spaces, so that "select all" works without JavaScript.
    """

    widget = forms.MultipleHiddenInput

    def to_python(self, value: Any) -> Selection:
        try:
            return read_selection(value or ())
        except InvalidRequest as error:
            raise forms.ValidationError(str(error)) from None


class ActionForm(forms.Form):
    """A replay or discard of the selected dead letters."""

    action = forms.ChoiceField(choices=[("replay", "Replay"), ("discard", "Discard")], widget=forms.HiddenInput)
    selected = SelectionField(error_messages={"required": "Select at least one dead letter."})
    reason = forms.CharField(required=False)
    rerun_finished = forms.BooleanField(required=False)
    no_effect = forms.BooleanField(required=False)
    out_of_order = forms.BooleanField(required=False)
    current_limits = forms.BooleanField(required=False)


class BulkForm(forms.Form):
    """A replay or discard of every match. The confirmation adds the fields of its `Preview`."""

    action = forms.ChoiceField(choices=[("replay", "Replay"), ("discard", "Discard")])
    seen = forms.IntegerField(required=False, min_value=1, max_value=MAX_BULK)
    newest = forms.IntegerField(required=False, min_value=1, max_value=LARGEST)
    stamp = forms.CharField(required=False)
    reason = forms.CharField(required=False)
    rerun_finished = forms.BooleanField(required=False)
    current_limits = forms.BooleanField(required=False)
