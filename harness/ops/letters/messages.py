"""Summarise the error messages of causes. One `raise` can report very different errors."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from harness.arguments.redaction import MASK
from harness.failures.wordings import VALUE, choose_example, group_messages, keep_words
from harness.ops.access.identity import Permission
from harness.ops.access.scope import Collaborator, Scope
from harness.ops.letters.cause_queries import Cause
from harness.ops.letters.causes import CauseReader
from harness.ops.letters.message_samples import LENGTH, MessageSamples, Sample, Sampling, limit_to_tenant
from harness.ops.letters.reading import DeadLetterReader

#: The size of a cause's sample. Many causes share `MAX_SAMPLED` dead letters, but each gets `MIN_SAMPLE`.
SAMPLE = 500
MIN_SAMPLE = 100
MAX_SAMPLED = 3000
#: Maximum number of messages that are listed for a cause.
MAX_MESSAGES = 8
#: A search cannot contain a value, a masked value or a line break.
_UNSEARCHABLE = re.compile(rf"{VALUE}|{re.escape(MASK)}|[\r\n]")


@dataclass(frozen=True, slots=True)
class CommonMessage:
    """A masked message, with `…` in place of the words in which its dead letters differ.

    `search` is a part of it that finds those dead letters, or None. Unless it `is_exclusive`, it finds others too.
    """

    message: str
    count: int
    search: str | None
    is_exclusive: bool


@dataclass(frozen=True, slots=True)
class MessageSummary:
    """The most common messages among `counted` dead letters. With `is_sample`, the cause has more."""

    common: list[CommonMessage]
    counted: int
    is_sample: bool

    @property
    def others(self) -> int:
        """The number of counted dead letters whose message is not listed."""
        return self.counted - sum(each.count for each in self.common)

    @property
    def is_mixed(self) -> bool:
        """Whether the messages differ in more than their values."""
        return len(self.common) > 1 or self.others > 0


class CauseMessages(Collaborator):
    """Summarise the errors that the identity may read. Its tenants and clearance apply before anything is counted."""

    def __init__(self, scope: Scope, causes: CauseReader | None = None) -> None:
        super().__init__(scope)
        self._causes = causes

    def summarize(self, cause: Cause, *, tenant: str | None = None, is_pending: bool = False) -> MessageSummary:
        """Return the most common messages of a cause's open dead letters, or of its pending ones."""
        if (scope := self._narrow()) is None:
            return MessageSummary([], 0, False)
        tenants = limit_to_tenant(scope.tenants, tenant)

        def summarize() -> MessageSummary:
            sample, is_sample = self._sample(scope, [cause], Sampling(tenants, SAMPLE, is_pending))[cause.id]
            return MessageSummary(_list_common(scope, sample, cause.error_type), len(sample), is_sample)

        return scope.cached(summarize, "messages", cause.id, cause.open, cause.pending, tenant, is_pending)

    def find_mixed(self, causes: Sequence[Cause]) -> set[int]:
        """Return the IDs of the causes that have several messages."""
        causes = [cause for cause in causes if cause.open > 1]
        if not causes or (scope := self._narrow()) is None:
            return set()
        sampling = Sampling(scope.tenants, max(MIN_SAMPLE, min(SAMPLE, MAX_SAMPLED // len(causes))))

        def find() -> set[int]:
            samples = self._sample(scope, causes, sampling)
            return {key for key, (sample, _) in samples.items() if len(_group(sample)) > 1}

        return scope.cached(find, "mixed causes", frozenset(cause.id for cause in causes))

    def _narrow(self) -> Scope | None:
        may_read = self.scope.identity.may(Permission.view_payload)
        return self.scope.narrowed(Permission.view, Permission.view_payload) if may_read else None

    def _sample(self, scope: Scope, causes: Sequence[Cause], sampling: Sampling) -> dict[int, tuple[Sample, bool]]:
        """Return each cause's sample, and whether it leaves out any dead letters."""
        if not scope.sees_all_levels:
            reader = self._causes if self._causes and not self.scope.sees_all_levels else CauseReader(scope)
            return {cause.id: _sample_visible(reader, cause, sampling) for cause in causes}
        queries = self.store.get(MessageSamples)
        large = [cause for cause in causes if (cause.pending if sampling.is_pending else cause.open) > sampling.size]
        with scope.begin() as session:
            spread = queries.read_spread(session, large, sampling)
            sparse = [cause for cause in causes if len(spread[cause.id]) < sampling.size / 2]
            newest = queries.read_newest(session, sparse, replace(sampling, size=sampling.size + 1))
        samples = {cause.id: (spread[cause.id], True) for cause in causes}
        for cause in sparse:
            if len(found := newest[cause.id]) <= sampling.size:
                samples[cause.id] = found, False
            else:
                samples[cause.id] = dict([*(spread[cause.id] | found).items()][: sampling.size]), True
        return samples


def _sample_visible(reader: CauseReader, cause: Cause, sampling: Sampling) -> tuple[Sample, bool]:
    """Take the sample from the rows that limited clearance has let through."""
    sample = {
        row.id: row.error_message[:LENGTH]
        for row in reader.list_visible(cause)
        if row.error_message is not None
        and (sampling.tenants.names is None or row.tenant in sampling.tenants.names)
        and (row.status == "pending_review" or not sampling.is_pending)
    }
    return sample, reader.is_partial


def _group(sample: Sample) -> list[list[str]]:
    return group_messages(Counter(sample.values()), names=True)


def _list_common(scope: Scope, sample: Sample, error_type: str) -> list[CommonMessage]:
    """Describe the largest groups. Their text comes from a masked example, and never from the sample itself."""
    counts = Counter(sample.values())
    groups = _group(sample)[: 2 * MAX_MESSAGES]
    examples = [choose_example(group) for group in groups]
    letter_ids = {message: letter_id for letter_id, message in sample.items()}
    with scope.begin() as session:
        letters = scope.visible_by_id(session, (letter_ids[example] for example, _ in examples))
    by_pattern: dict[str, list[str]] = defaultdict(list)  # groups may differ only in what is masked
    for group, (example, words) in zip(groups, examples, strict=True):
        if letter := letters.get(letter_ids[example]):
            masked = DeadLetterReader(scope).to_row(letter, payload=False).error_message or ""
            pattern = keep_words(masked[:LENGTH], words).strip()
            if words or len(group) == 1:
                by_pattern[pattern] += group
    common = [_describe(pattern, group, counts, error_type) for pattern, group in by_pattern.items()]
    return sorted(common, key=lambda each: -each.count)[:MAX_MESSAGES]


def _describe(pattern: str, group: Sequence[str], counts: Counter[str], error_type: str) -> CommonMessage:
    """Describe a group, with the part of its pattern that finds all of it and the fewest other messages."""

    def count(part: str, messages: Iterable[str]) -> int:
        """Count as the search does, which also reads the class of the error."""
        return sum(counts[message] for message in messages if part.lower() in f"{error_type}: {message}".lower())

    size = count("", group)
    parts = (part for part in _UNSEARCHABLE.split(pattern) if part.strip() and count(part, group) == size)
    found = {part: count(part, counts) for part in parts}
    search = min(found, key=lambda part: (found[part], -len(part)), default=None)
    return CommonMessage(pattern.replace(VALUE, "…"), size, search, search is not None and found[search] == size)
