"""Advise where and how to guard a task's transactions with `once()`."""

from collections import defaultdict
from dataclasses import dataclass, replace

from harness.features.tracking.profile import Profile, Trait
from harness.features.tracking.sites import Site, SourceLine
from harness.features.tracking.source import Hint

#: Running these again changes nothing. UPSERT stands for `get_or_create()`, and ON CONFLICT without an increment.
_IDEMPOTENT = {"DELETE", "TRUNCATE", "REFRESH", "UPSERT"}
_NO_KEY = (
    "Leave once() out: this commits repeatedly and its passes have no ID, so one name would reject or skip the second "
    "pass. A rerun is safe if each pass selects only the work that is left."
)


@dataclass(frozen=True, slots=True)
class Repeatable:
    """A transaction that a rerun or a replay would repeat, and how to guard it with `once()`.

    Attributes:
        call: The call of `once()` that `advice` describes, or None if it advises none.
    """

    location: str
    statements: list[str]
    advice: str
    call: str | None = None


def list_repeatable(observed: Profile, hints: list[Hint], start: str, alias: str, *, retries: bool) -> list[Repeatable]:
    """Return the transactions that a second run would repeat.

    Args:
        start: The location of the task's function.
        alias: The Django connection that `once()` uses by default, if any.
        retries: Whether the task retries.
    """
    if not observed.transactions:
        advice = "No observed run made this write. Once one has, ask again whether it needs once()."
        return [Repeatable(hint.location, [hint.code], advice) for hint in hints if hint.kind == "write"]
    found: list[Repeatable] = []
    busy = observed.busy_lines + _list_mixed_lines(observed)
    for location, site, tags in _group_by_line(observed, busy):
        statements = sorted(tag for tag in tags if " " in tag)
        verbs = {statement.partition(" ")[0] for statement in statements} - _IDEMPOTENT
        if not verbs or any(statement.endswith(".once_fences") for statement in statements):
            continue
        advice, call = _advise(site, tags, f"step-{len(found) + 1}", alias, busy)
        if call and site and site.key:
            advice += " Each item must have a different name, and the same one on every run."
        if call and verbs == {"UPDATE"} and Trait.increment not in tags:
            advice += " Leave it out if it only sets a status, or the same values again."
        if call and retries and observed.failures_after_commit:
            advice += " If each retry should write, add self.request.retries to the name."
        found.append(Repeatable(start if Trait.zope in tags else location, statements, advice, call))
    return found


def _list_mixed_lines(observed: Profile) -> list[str]:
    """Return the lines that write on several connections. A fence commits with the writes of only one."""
    databases: defaultdict[str, set[str]] = defaultdict(set)
    for site in map(Site.load, observed.sites.values()):
        for line in (site.at, *(helper.at for helper in site.list_helpers())):
            databases[line].add(site.database)
    return [line for line, used in databases.items() if len(used) > 1]


def _group_by_line(observed: Profile, busy: list[str]) -> list[tuple[str, Site | None, set[str]]]:
    """Group the transactions that need `once()` on the same line, so that the advice names that line once."""
    groups: dict[tuple[str, ...], tuple[str, Site | None, set[str]]] = {}
    callers: dict[tuple[str, ...], list[str]] = {}
    for commit, tags in observed.transactions.items():
        site = Site.load(observed.sites[commit]) if commit in observed.sites else None
        location = site.at if site and site.at else commit
        path = [line.at for line in _descend(site, busy)] if site and (site.key or not site.loop) else []
        group = (location, site.database if site else "", *path[-1:])
        _, first, merged = groups.setdefault(group, (location, site, set()))
        merged.update(tags)
        if first and callers.setdefault(group, path) != path:  # one run reaches that line twice, with the same name
            groups[group] = location, replace(first, key=""), merged | {Trait.repeated}
    return list(groups.values())


def _descend(site: Site, busy: list[str]) -> list[SourceLine]:
    """Return the lines down to the first one that only writes, since `once()` would delay or skip other effects."""
    lines = [SourceLine(site.at, site.is_open, site.assigns), *site.list_helpers()]
    has_connection = site.database.startswith("django:") or site.session or site.is_open
    quiet = (depth for depth, line in enumerate(lines) if line.at not in busy and (depth or has_connection))
    return lines[: next(quiet, len(lines)) + 1]


def _advise(site: Site | None, tags: set[str], step: str, alias: str, busy: list[str]) -> tuple[str, str | None]:
    if site is None:
        return "Its callers were not recorded. Let the task run, then ask again whether it needs once().", None
    if not site.at:
        return "A base class, decorator or thread makes this write. Make it idempotent there.", None
    if (site.loop or Trait.repeated in tags) and not site.key:
        return _NO_KEY, None
    name = f'f"{step}:{site.key}"' if site.key else f'"{step}"'
    used = site.database.removeprefix("django:")
    if is_django := used != site.database:
        call = f"harness.once({name})" if used == alias else f'harness.once(connections["{used}"], {name})'
    else:
        call = f"{'await ' * (Trait.awaited in tags)}harness.once({site.session or 'session'}, {name})"
    block = "a transaction" if not is_django else f"transaction.atomic({'' if used == 'default' else repr(used)})"
    if Trait.zope in tags:
        return f"The transaction manager commits it. Return before the first write unless {call}.", call
    line = _descend(site, busy)[-1]
    is_open = Trait.autocommit not in tags and (line.is_open or not is_django)
    if line.at == site.at:
        what = "the transaction's writes" if is_open else f"this statement in {block},"
        advice = f"Put {what} behind `if {call}:`."
    else:
        what = "its writes" if is_open else f"the statement in {block},"
        how = "Pass" if site.key else "If other code calls that function too, pass"
        advice = (
            f"The transaction is at {line.at}. There, put {what} behind `if {call}:`. "
            f"{how} the name from this line, and skip once() without one."
        )
    if line.assigns == "return":
        advice += " A rerun skips it and returns None. If the result is used, read it back in an else branch."
    elif line.assigns == "if":
        advice += (
            " A rerun must not skip the check, so assign the condition to a variable, and guard only that assignment."
            " Read its value back in an else branch."
        )
    elif line.assigns:
        names = line.assigns.replace(",", " or ")
        advice += f" A rerun skips it. If later code uses {names}, read that back in an else branch."
    return advice, call
