"""Advise where and how to guard a task's transactions with `once()`."""

from dataclasses import dataclass

from harness.features.tracking.profile import Profile, Trait
from harness.features.tracking.sites import Site
from harness.features.tracking.source import Hint

#: Running these again changes nothing. UPSERT stands for `get_or_create()`, and ON CONFLICT without an increment.
_IDEMPOTENT = {"DELETE", "TRUNCATE", "REFRESH", "UPSERT"}
_NO_KEY = (
    "Leave once() out: this is in a loop whose passes have no ID, so one name would reject or skip the second pass. "
    "A rerun is safe if each pass selects only the work that is left."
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
        advice = "Not observed. Let the task run, then ask again whether it needs once()."
        return [Repeatable(hint.location, [hint.code], advice) for hint in hints if hint.kind == "write"]
    found: list[Repeatable] = []
    for location, (site, tags) in _group_by_line(observed).items():
        statements = sorted(tag for tag in tags if " " in tag)
        verbs = {statement.partition(" ")[0] for statement in statements} - _IDEMPOTENT
        if not verbs or any(statement.endswith(".once_fences") for statement in statements):
            continue
        advice, call = _advise(site, tags, f"step-{len(found) + 1}", alias, observed.busy_lines)
        if call and site and site.key:
            advice += " Each item must have a different name, and the same one on every run."
        if call and verbs == {"UPDATE"} and Trait.increment not in tags:
            advice += " Not needed if it sets the same values again."
        if call and retries and observed.failures_after_commit:
            advice += " If each retry should write, add self.request.retries to the name."
        found.append(Repeatable(start if Trait.zope in tags else location, statements, advice, call))
    return found


def _group_by_line(observed: Profile) -> dict[str, tuple[Site | None, set[str]]]:
    """Merge the transactions that one line of the task causes, since one `once()` guards them all."""
    groups: dict[str, tuple[Site | None, set[str]]] = {}
    for location, tags in observed.transactions.items():
        site = Site.load(observed.sites[location]) if location in observed.sites else None
        groups.setdefault(site.at if site and site.at else location, (site, set()))[1].update(tags)
    return groups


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
    # A transaction around the whole call would also delay or skip its other effects.
    helper = next((line for line in site.helpers.split(">") if line not in busy), "")
    if helper and (site.at in busy or not (is_django or site.session or site.is_open)):
        how = f"put it in {block}," if Trait.autocommit in tags or is_django else "put its writes"
        advice = (
            f"The transaction is at {helper}. There, {how} behind `if {call}:`. If other code calls that function "
            "too, pass the name from this line, and skip once() without one."
        )
        return advice, call
    if Trait.autocommit not in tags and (site.is_open or not is_django):
        advice = f"Put the transaction's writes behind `if {call}:`."
    else:
        advice = f"Put this statement in {block}, behind `if {call}:`."
    if site.assigns:
        advice += f" A rerun skips it, so move the code that uses {site.assigns.replace(',', ' or ')} there too."
    return advice, call
