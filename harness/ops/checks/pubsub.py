"""Checks of the retry, dead-letter and retention settings of Pub/Sub subscriptions."""

import os
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import Any

from harness.core.text import summarize_error
from harness.features.sources.pubsub import PubSub
from harness.ops.checks.facts import Facts, PubSubFacts
from harness.ops.checks.finding import Diagnosis, Observation, Severity, check
from harness.runtime import Runtime

#: The suffix of Google's service account, which forwards dead-lettered messages.
AGENT = "@gcp-sa-pubsub.iam.gserviceaccount.com"
#: Seconds to wait for each response.
TIMEOUT = 5.0
RESOURCE_MANAGER = "https://cloudresourcemanager.googleapis.com"
#: Predefined roles that include both publishing and subscribing.
_BROAD_ROLES = ("roles/pubsub.editor", "roles/pubsub.admin", "roles/editor", "roles/owner")
_ABOUT = "`harness.source(…, PubSub(…))`"
_DAY = 86_400


def read(harness: Runtime) -> tuple[PubSubFacts, ...]:
    """Read the subscription of every Pub/Sub source."""
    found = ((source.name, source.get_origin(PubSub)) for source in harness.sources.values())
    return tuple(_read(name, origin) for name, origin in found if origin is not None)


def _read(source: str, origin: PubSub) -> PubSubFacts:
    name = origin.subscription
    try:
        from google.cloud import pubsub_v1  # optional dependency

        with pubsub_v1.SubscriberClient() as client:
            found = client.get_subscription(subscription=name, retry=None, timeout=TIMEOUT)
            topic = str(found.dead_letter_policy.dead_letter_topic)
            granted: dict[str, bool | None] = {}
            if topic:
                publisher = pubsub_v1.PublisherClient()
                agent = _find_agent(name.split("/")[1])
                for role, where, reads in (("publisher", topic, publisher), ("subscriber", name, client)):
                    right = f"roles/pubsub.{role}"
                    granted[f"{right} on {where}"] = _is_granted(reads, where, right, agent)
        return PubSubFacts(
            source,
            name,
            has_retry_policy="retry_policy" in found,
            ack_deadline=int(found.ack_deadline_seconds),
            retention=float(found.message_retention_duration.total_seconds()),
            no_rights=tuple(right for right, answer in granted.items() if answer is False),
            unverified_rights=tuple(right for right, answer in granted.items() if answer is None),
        )
    except Exception as error:  # Google's libraries share no base exception
        return PubSubFacts(source, name, problem=summarize_error(error, 200))


def _find_agent(project: str) -> str | None:
    """Return the IAM member that forwards a project's dead letters, or None if the project's number is unknown."""
    if project.isdigit():
        return f"serviceAccount:service-{project}{AGENT}"
    with suppress(Exception), _google_session() as session:  # usually the caller lacks resourcemanager.projects.get
        response = session.get(f"{RESOURCE_MANAGER}/v1/projects/{project}", timeout=TIMEOUT)
        response.raise_for_status()
        return f"serviceAccount:service-{response.json()['projectNumber']}{AGENT}"
    return None


def _is_granted(client: Any, resource: str, role: str, agent: str | None) -> bool | None:
    """Return whether `agent` has `role` on the resource or its project, or None if that is unknown.

    If the agent is unknown, a grant to any project's agent may be the right one.
    """

    def is_agent(member: str) -> bool:
        return member == agent if agent else member.endswith(AGENT)

    answer: bool | None = False
    for read_bindings in (partial(_resource_bindings, client), _project_bindings):
        try:
            roles = {name for name, members in read_bindings(resource) if any(map(is_agent, members))}
        except Exception:  # usually the caller lacks getIamPolicy
            answer = None
            continue
        if roles & {role, *_BROAD_ROLES}:
            return True if agent else None
        if any(not name.startswith("roles/") for name in roles):  # a custom role may include it
            answer = None
    return answer


def _resource_bindings(client: Any, resource: str) -> list[tuple[str, list[str]]]:
    policy = client.get_iam_policy(request={"resource": resource}, retry=None, timeout=TIMEOUT)
    return [(binding.role, binding.members) for binding in policy.bindings]


def _project_bindings(resource: str) -> list[tuple[str, list[str]]]:
    if (session := _google_session()) is None:
        return []
    with session:
        url = f"{RESOURCE_MANAGER}/v1/projects/{resource.split('/')[1]}:getIamPolicy"
        response = session.post(url, json={}, timeout=TIMEOUT)
    response.raise_for_status()
    return [(binding["role"], binding.get("members", [])) for binding in response.json().get("bindings", [])]


def _google_session() -> Any:
    """Return an HTTP session with the default credentials, or None under the emulator, which has no projects."""
    if os.environ.get("PUBSUB_EMULATOR_HOST"):
        return None
    credentials, _ = import_module("google.auth").default(scopes=["https://www.googleapis.com/auth/cloud-platform"])
    return import_module("google.auth.transport.requests").AuthorizedSession(credentials)


@check(
    _ABOUT,
    Diagnosis(
        Severity.warning,
        means="Nacked messages are redelivered immediately, which is a hot loop during a PostgreSQL outage.",
        do="Give the subscription a retry policy with exponential backoff.",
    ),
    Diagnosis(
        Severity.unknown,
        means="The subscription's settings could not be checked.",
        do="Check its name, the credentials and their permissions.",
    ),
    part="pubsub",
)
def pubsub_retry_policy(facts: Facts) -> Iterator[Observation]:
    for one in facts.pubsub:
        if one.problem:
            yield pubsub_retry_policy.diagnoses[1], f"{one.subscription} cannot be read: {one.problem}."
        elif not one.has_retry_policy:
            yield f"{one.subscription} has no retry policy."


@check(
    _ABOUT,
    Diagnosis(
        Severity.broken,
        means="Google cannot dead-letter messages, so it redelivers them until they expire.",
        do=f"Give the account service-PROJECT_NUMBER{AGENT} these roles.",
    ),
    Diagnosis(
        Severity.unknown,
        means="The roles may come from a custom role, or these credentials cannot read the project's number or policy.",
        do="Check the project's IAM policy, or run the check with resourcemanager.projects.get and getIamPolicy.",
    ),
    part="pubsub",
)
def pubsub_dead_letter_rights(facts: Facts) -> Iterator[Observation]:
    for one in facts.pubsub:
        if one.no_rights:
            lacks = " and ".join(one.no_rights)
            yield f"{one.subscription} has a dead-letter topic, but Google's account lacks {lacks}."
        elif one.unverified_rights:
            yield pubsub_dead_letter_rights.diagnoses[1], f"Could not verify {' and '.join(one.unverified_rights)}."


@check(
    _ABOUT,
    Diagnosis(
        Severity.warning,
        means="Messages are redelivered while in progress, or expire during a long outage.",
        do="Set an acknowledgement deadline of 10 to 600 s, and a retention of 1 to 31 days.",
    ),
    part="pubsub",
)
def pubsub_times(facts: Facts) -> Iterator[Observation]:
    for one in facts.pubsub:
        if one.problem:
            continue
        if not 10 <= one.ack_deadline <= 600:
            yield f"{one.subscription} has an acknowledgement deadline of {one.ack_deadline} s."
        if not _DAY <= one.retention <= 31 * _DAY:
            yield f"{one.subscription} keeps messages for {one.retention / _DAY:g} days."
