"""The system and audit pages."""

from functools import partial
from typing import Any

from harness.core.text import pluralize
from harness.ops.access.identity import Permission
from harness.ops.admin import Admin
from harness.ops.audit.seals import verify
from harness.ops.checks.finding import Finding, Severity
from harness.ops.checks.run import diagnose
from harness.ops.console.format import build_url
from harness.ops.console.view import ROWS, Rendering, View
from harness.ops.console.views.letters import Pages, pick
from harness.ops.console.views.overview import processes
from harness.ops.console.views.workers import describe_unhealthy
from harness.ops.letters.reading import MAX_COUNT
from harness.schema.tables import ALL_TENANTS
from harness.store.audit import PART_OF, Action
from harness.store.pauses import What

#: Seconds for which stale check and seal results are shown while they are recomputed.
CHECKS_GRACE = 60.0
#: The rows of the audit log that each query of a page reads. One action on many dead letters has a row for each.
BATCHES = (ROWS + 1, 500, 5000, 5000)
#: The description of each action. `{}` is its subject.
DESCRIPTIONS: dict[str, str] = {
    Action.dead_lettered: "wrote {}",
    Action.replayed: "replayed {}",
    Action.resolved: "resolved {}",
    Action.superseded: "closed {} as superseded",
    Action.surfaced: "flagged {} for review",
    Action.discarded: "discarded {}",
    Action.viewed: "viewed {}",
    Action.revealed: "revealed the masked values of {}",
    Action.bulk_stopped: "stopped a bulk operation",
    Action.edited: "edited and replayed {}",
    Action.bulk: "started a bulk operation",
    Action.muted: "muted {}",
    Action.purged: "deleted old closed dead letters",
    Action.paused: "paused {}",
    Action.resumed: "resumed {}",
    Action.postponed: "postponed {}",
    Action.run_now: "ran {} early",
    Action.cancelled: "cancelled {}",
    Action.erased: "deleted the message of {} from the log",
    Action.handed_over: "handed waiting tasks to the broker",
    Action.emptied: "emptied this copy of a database",
    Action.terminated: "terminated {}",
    Action.drained: "drained {}",
    Action.undrained: "resumed {}",
    Action.limit_overridden: "overrode {}",
    Action.limit_reset: "reset {}",
    Action.token_created: "created {}",
    Action.token_revoked: "revoked {}",
}
#: The default filter omits the high-volume actions.
OPERATOR_ACTIONS = tuple(
    action for action in Action if action not in (Action.dead_lettered, Action.viewed, Action.resolved)
)


def run_checks(reader: Admin) -> list[Finding]:
    """Run `harness check`, worst result first. It queries PostgreSQL and the broker, which may take seconds."""
    reader.require(Permission.view, Permission.platform)
    return reader.cached(partial(diagnose, reader.harness), "checks", grace=CHECKS_GRACE)


def system(view: View) -> Rendering:
    """Show processes and checks."""
    process_list = processes(view, view.reader.alerting.find_open())
    silent = [process for process in process_list if process.silent]
    found = run_checks(view.reader) if view.reader.tenants == ALL_TENANTS else []
    bad = [each for each in found if each.verdict in (Severity.broken, Severity.warning, Severity.unknown)]
    heading = "All processes are running"
    lead = "Every known process has a recent heartbeat."
    if unhealthy := describe_unhealthy(view.reader.fleet.find()):
        heading = unhealthy
        lead = "The Workers page shows the last reports."
    elif silent:
        means, do = silent[0].impact
        subject = f"{silent[0].what} has" if len(silent) == 1 else f"{len(silent)} process types have"
        heading = f"{subject} no heartbeat"
        lead = f"{means} {do}"
    elif any(each.verdict is Severity.broken for each in bad):
        heading = "A configuration check failed"
        lead = "See the first check below for the fix."
    elif not process_list:
        heading = "No process has been seen"
        lead = "Start a worker."
    model = {
        "heading": heading,
        "lead": lead,
        "process_list": process_list,
        "checks_label": f"{len(bad)} of {len(found)} {'needs' if len(bad) == 1 else 'need'} attention" if found else "",
        "warnings": [_warning(each) for each in bad],
        "fine": [each.name for each in found if each not in bad],
    }
    return Rendering("system.html", model, "system")


def _warning(finding: Finding) -> dict[str, str]:
    colour = "red" if finding.verdict is Severity.broken else "amber"
    return {"colour": colour, "what": finding.what or finding.name, "means": finding.means, "do": finding.do}


def audit(view: View) -> Rendering:
    """Show the audit log, newest first."""
    groups, before = _read_groups(view)
    heading, lead = _describe_integrity(view.reader)
    filtered = bool(view.filters("who", "what", "q", PART_OF))
    if view.query.get(PART_OF):
        lead = f"The entries of one action. {lead}"
    model = {
        "heading": heading,
        "lead": lead,
        "entries": [_entry(rows, may_continue=before is not None) for rows in groups],
        "pages": Pages("", view.link(before=before) if before else ""),
        "search": {"name": "q", "value": view.query.get("q", ""), "text": "ID of a job or dead letter"},
        "kept": view.filters(PART_OF),
        "picks": [
            pick(view, "what", "Action", [("", "By operators"), *_CHOICES]),
            {"name": "who", "label": "Actor", "choices": None, "value": view.query.get("who", "")},
        ],
        "nothing": "No entry matches the filter." if filtered else "No operator actions yet.",
        "filtered": filtered,
        "clear": view.here.path,
    }
    return Rendering("audit.html", model, "audit")


def _read_groups(view: View) -> tuple[list[list[dict[str, Any]]], int | None]:
    """Return a page of actions, each with its rows, and the cursor of the next page if there is one."""
    groups: dict[str | int, list[dict[str, Any]]] = {}
    before = view.number("before")
    is_one_action = bool(view.query.get(PART_OF))
    for size in BATCHES:
        rows = _read_rows(view, size, before)
        for row in rows:
            key = row["id"] if is_one_action else row["details"].get(PART_OF, row["id"])
            if key not in groups and len(groups) == ROWS:
                return [*groups.values()], before
            groups.setdefault(key, []).append(row)
            before = row["id"]
        if len(rows) < size:
            return [*groups.values()], None
    return [*groups.values()], before


def _read_rows(view: View, limit: int, before: int | None) -> list[dict[str, Any]]:
    action = view.query.get("what", "").lower()
    words = view.query.get("q") or None
    default = None if words else OPERATOR_ACTIONS
    which: dict[str, Any] = {"actor": view.query.get("who", "").strip() or None, "limit": limit, "before": before}
    which[PART_OF] = view.query.get(PART_OF) or None
    find = partial(view.reader.audit_log.find, action=action if action in list(Action) else default, **which)
    rows = find(job_id=words)
    if (letter_id := view.number("q")) is not None:
        rows = [*{row["id"]: row for row in rows + find(letter_id=letter_id)}.values()]
    return sorted(rows, key=lambda row: -row["id"])[:limit]


def _describe_integrity(reader: Admin) -> tuple[str, str]:
    """Verify the newest seals, and return a heading that claims no more than was checked."""
    if reader.identity.tenants_for(Permission.audit).names is not None:
        return "Audit log", "Actions on your tenants’ jobs. Checking the log’s seals requires access to all tenants."
    found = reader.cached(partial(verify, reader.database, reader.store, newest=MAX_COUNT), "seals", grace=CHECKS_GRACE)
    command = "To verify the whole log: celery -A yourapp harness audit verify"
    if found.differences or (reader.identity.may(Permission.view) and "audit" in reader.alerting.summary()[0]):
        what = found.named[0].capitalize() if found.named else "An older entry does not match its seal"
        return "The audit log was modified", f"{what}. {command}"
    if not found.sealed:
        return "Audit log", "No entries are sealed yet. The watch process seals them every minute."
    checked = f"{pluralize(found.sealed, 'sealed entry')} verified."
    if found.sealed >= MAX_COUNT:
        checked = f"The newest {checked} Older entries were not checked."
    unsealed = f" {found.waiting:,}{'+' * (found.waiting >= MAX_COUNT)} not sealed yet." if found.waiting else ""
    return "Audit log", f"{checked}{unsealed} {command}"


def _describe_subject(details: dict[str, Any]) -> str:
    for key, noun in (("dead_letter_ids", "dead letter"), ("job_ids", "job"), ("audit_ids", "retained message")):
        if key in details:
            return pluralize(len(details[key]), noun)
    if "limit" in details and "key" in details:
        return f"the limit {details['limit']}" + ("" if details["key"] is None else f" for {details['key']}")
    if "subject" in details:
        return f"the alert {details['subject']}" if details["subject"] else "all alerts"
    return next((f"{what} {details[what]}" for what in (*What, "token", "worker") if what in details), "an item")


_BULK_VERBS = {Action.replayed: "replay", Action.discarded: "discard"}
_CHOICES = (
    (str(Action.replayed), "Replays"),
    (str(Action.discarded), "Discards"),
    (str(Action.dead_lettered), "Failures"),
    (str(Action.viewed), "Views"),
    (str(Action.revealed), "Reveals"),
)


def _get_bulk_verb(details: dict[str, Any]) -> str:
    """Return what a bulk action did. A paced one stores its verb, and an immediate one the action of its entries."""
    return str(details.get("action") or _BULK_VERBS.get(details["act"], "operation"))


def _entry(rows: list[dict[str, Any]], *, may_continue: bool) -> dict[str, Any]:
    row = rows[0]
    count = len({each["letter_id"] for each in rows} - {None})
    letter = row["letter_id"]
    details = row["details"] or {}
    what = (
        f"dead letter {letter}" if letter else str(details.get("task") or row["job_id"] or _describe_subject(details))
    )
    href = f"/dead-letters/{letter}" if letter else ""
    about = row["job_id"] or f"{letter}"
    if cause := details.get("cause_id"):
        href = f"/causes/{cause}"
        about = f"cause {cause}"
    if count > 1:
        what, about = pluralize(count, "dead letter"), f"{about} and {pluralize(count - 1, 'other')}"
        href = build_url("/audit", part_of=details[PART_OF])
    total = (rows[-1]["details"] or {}).get("dead_letters")  # a bulk operation's own row is the oldest
    if count and total and total > count:
        what = f"{count:,} of {pluralize(total, 'dead letter')}"
    elif may_continue and count > 1 and rows[-1]["action"] != Action.bulk:
        what = f"at least {what}"
    action = "unmuted" if row["action"] == Action.muted and details.get("seconds") == 0 else row["action"]
    description = DESCRIPTIONS.get(action, action.replace("_", " ") + " {}").replace("{}", what)
    if action == Action.bulk and total:
        description = f"started a bulk {_get_bulk_verb(details)} of {pluralize(total, 'dead letter')}"
    if action == Action.erased and not letter:
        description = f"erased the data of {row['job_id'] or 'the tenant ' + str(row['tenant'])}"
    return {
        "at": row["at"],
        "actor": row["actor"],
        "what": description,
        "href": href,
        "about": about,
        "why": row["reason"],
    }
