"""Group error messages that differ only in their values, such as IDs.

A word counts as a value if it is rare among the messages. So `HTTP 503 for order 17` and `HTTP 401 for order 18` stay
apart when each status recurs, although both contain two numbers. The groups are for display only.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence

#: Stands for a value in a pattern. PostgreSQL cannot store it, so no message contains it.
VALUE = "\0"
#: The number of groups that values may add before rarer ones are merged.
MAX_VARIANTS = 8

_WORD = re.compile(r"(\w+(?:[-.@]\w+)*)")
_VALUES = re.compile(rf"{VALUE}(?:[^\w{VALUE}]*{VALUE})+")
_has_digit = re.compile(r"\d").search

#: The messages of each pattern.
_Groups = dict[str, list[str]]


def group_messages(counts: Mapping[str, int], *, names: bool = False) -> list[list[str]]:
    """Group messages, given how often each occurs. The largest group comes first.

    Only a word with a digit can be a value. With `names`, so can any rare word.
    """
    groups = _merge({message: [message] for message in counts}, _hide_numbers(counts, below=2))
    stages = [groups]
    if names:
        stages.append(groups := _merge(groups, _hide_names(_weigh(groups, counts), below=2)))
    below = 2
    while len(groups) > MAX_VARIANTS and below <= sum(counts.values()):
        weights = _weigh(groups, counts)
        # Skip the rounds that would hide nothing.
        below = 2 * below if names else max(2 * below, 1 << _count_rarest_number(weights).bit_length())
        stages.append(groups := _merge(groups, _hide_numbers(weights, below)))
        if names:
            stages.append(groups := _merge(groups, _hide_names(_weigh(groups, counts), below)))
    finest = next(stage for stage in stages if len(stage) <= max(MAX_VARIANTS, len(groups) + MAX_VARIANTS // 2))
    sizes = _weigh(finest, counts)
    return [finest[pattern] for pattern in sorted(finest, key=lambda pattern: -sizes[pattern])]


def choose_example(messages: Sequence[str]) -> tuple[str, set[str]]:
    """Return the message whose values stand out best, and the words that all of the messages have."""
    words = {message: {*_WORD.findall(message)} for message in messages}
    return max(words, key=lambda message: len(words[message])), set.intersection(*words.values())


def keep_words(message: str, words: set[str]) -> str:
    """Replace the other words of a message with `VALUE`."""
    return _replace(message, lambda word: word not in words)


def _replace(message: str, is_value: Callable[[str], bool]) -> str:
    return _VALUES.sub(VALUE, _WORD.sub(lambda word: VALUE if is_value(word[0]) else word[0], message))


def _weigh(groups: _Groups, counts: Mapping[str, int]) -> dict[str, int]:
    return {pattern: sum(counts[message] for message in messages) for pattern, messages in groups.items()}


def _merge(groups: _Groups, patterns: Iterator[str]) -> _Groups:
    """Merge the groups that have the same new pattern. `patterns` has one for each group, in order."""
    merged: _Groups = defaultdict(list)
    for messages, pattern in zip(groups.values(), patterns, strict=True):
        merged[pattern] += messages
    return merged


def _count_rarest_number(counts: Mapping[str, int]) -> int:
    """Return how often the rarest word with a digit occurs. If there is none, return the number of messages."""
    seen = Counter[tuple[int, str]]()
    for pattern, count in counts.items():
        for place in enumerate(filter(_has_digit, _WORD.findall(pattern))):
            seen[place] += count
    return min(seen.values(), default=sum(counts.values()))


def _hide_numbers(counts: Mapping[str, int], below: int) -> Iterator[str]:
    """Replace the words with a digit that occur fewer than `below` times.

    They are counted by position, so that the order 503 is not taken for the status 503.
    """
    split = [_WORD.split(pattern) for pattern in counts]
    numbers = [[at for at in range(1, len(parts), 2) if _has_digit(parts[at])] for parts in split]
    seen = Counter[tuple[int, str]]()
    for parts, positions, count in zip(split, numbers, counts.values(), strict=True):
        for rank, at in enumerate(positions):
            seen[rank, parts[at]] += count
    for parts, positions in zip(split, numbers, strict=True):
        for rank, at in enumerate(positions):
            if seen[rank, parts[at]] < below:
                parts[at] = VALUE
        yield _VALUES.sub(VALUE, "".join(parts))


def _hide_names(counts: Mapping[str, int], below: int) -> Iterator[str]:
    """Replace the words that occur fewer than `below` times."""
    seen = Counter[str]()
    for pattern, count in counts.items():
        for word in _WORD.findall(pattern):
            seen[word] += count
    return (_replace(pattern, lambda word: seen[word] < below) for pattern in counts)
