"""Tests that pytest-django runs in a separate process."""

import io
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import asdict

import pytest
from django.contrib.auth.models import Permission, User
from django.core.management import CommandError, call_command
from django.db import connection, connections, transaction
from django.http import JsonResponse
from django.test import Client
from django.urls import path
from shop.celery import harness
from shop.models import Account
from shop.orders import place_order
from shop.tasks import credit_points, send_receipt
from sqlalchemy import text

from harness import ConflictingJob, Incoming
from harness.contrib.django.admin import DeadLetterAdmin, _import_tasks
from harness.ops.access import identity
from tests.contrib.project.tasks import flaky, login, thank

EMAIL = "buyer@example.com"
LIST = "/admin/harness/deadletter/"


def sql(query):
    with connection.cursor() as cursor:
        cursor.execute(query)
        return cursor.fetchall()


def staff(*permissions):
    user = User.objects.create(username="-".join(["staff", *permissions]), is_staff=True)
    user.user_permissions.set(Permission.objects.filter(codename__in=[f"{name}_deadletter" for name in permissions]))
    client = Client()
    client.force_login(user)
    return client


def act(client, action, letter, **fields):
    return client.post(f"{LIST}action/", {"action": action, "selected": f"{letter.id}:0", **fields}, follow=True)


@pytest.fixture
def letter(harness_jobs):
    harness_jobs.run(login.s("<b>someone</b>", "dummy-password").set(tenant="acme"))
    return harness_jobs.assert_dead(login)


def test_received_message_is_kept(harness_jobs, monkeypatch):
    monkeypatch.setattr(harness, "settings", harness.settings.model_copy(update={"keep_received": 1}))
    harness.receive(connection, credit_points, Incoming(id="m-1", arguments={"email": EMAIL, "points": 1}))
    assert sql("SELECT job_id FROM core.received") == [("m-1",)]


def enqueue_on_own_connection():
    """Send one job that commits and one that rolls back, and return the rows that other connections can see."""
    with closing(connections["default"]), transaction.atomic():
        harness.enqueue(credit_points, EMAIL, 1)
        with suppress(KeyError), transaction.atomic():
            harness.enqueue(credit_points, EMAIL, 2)
            raise KeyError
        return sql("SELECT count(*) FROM core.inbox")


def test_enqueue_in_another_thread_stays_in_the_test(harness_jobs):
    with ThreadPoolExecutor(1) as pool:  # it has its own connection, as under an ASGI server
        assert pool.submit(enqueue_on_own_connection).result() == [(0,)]
    assert [sent.args for sent in harness_jobs.sent] == [(EMAIL, 1)]


def test_enqueue_joins_atomic(harness_jobs):
    with suppress(KeyError), transaction.atomic():
        harness.enqueue(credit_points, EMAIL, 100)
        raise KeyError
    assert harness.enqueue(credit_points, EMAIL, 1, job_id="100%", delay=5).is_new
    assert not harness.enqueue(connection, credit_points.s(EMAIL, 1), job_id="100%").is_new
    with pytest.raises(ConflictingJob):
        harness.enqueue(credit_points, EMAIL, 2, job_id="100%")
    harness.enqueue_many([credit_points.s(EMAIL, 1), credit_points.s(EMAIL, 4).set(ordering_key="key")])
    harness.enqueue(credit_points, EMAIL, 1, ordering_key="key")
    Account.objects.create(email=EMAIL)
    harness_jobs.drain()
    assert Account.objects.get().points == 7


def test_job_sends_only_what_it_commits(harness_jobs):
    Account.objects.create(email=EMAIL)
    harness_jobs.run(flaky, EMAIL)
    harness_jobs.assert_not_enqueued()
    harness_jobs.drain()
    assert Account.objects.get().points == 1
    harness_jobs.assert_enqueued(send_receipt, times=1)


@pytest.mark.parametrize("block", [None, "sending"])
def test_delay_on_commit_is_stored_before_the_job_commits(transactional_db, block):
    assert thank.apply([EMAIL, block], throw=True).result == [send_receipt.name, credit_points.name]


def test_delay_on_commit_is_stored_by_sending(db, django_capture_on_commit_callbacks):
    with django_capture_on_commit_callbacks() as callbacks, harness.sending():
        assert thank(EMAIL) == [send_receipt.name, credit_points.name]
    assert callbacks == []


@pytest.mark.parametrize("case", ["no block", "opted out", "eager", "other connection"])
def test_delay_on_commit_otherwise_waits_for_the_commit(db, django_capture_on_commit_callbacks, monkeypatch, case):
    monkeypatch.setitem(harness.app.conf.changes, "CELERY_TASK_ALWAYS_EAGER", case == "eager")
    with ExitStack() as stack, django_capture_on_commit_callbacks() as callbacks:
        if case != "no block":
            session = stack.enter_context(harness.database.begin()) if case == "other connection" else None
            stack.enter_context(harness.sending(session))
        assert thank(EMAIL, "send_immediately" if case == "opted out" else None) == []
    assert len(callbacks) == 2


@pytest.mark.parametrize("repeat", range(2))
@pytest.mark.parametrize(
    "mode",
    [pytest.param(flush, marks=pytest.mark.django_db(transaction=flush)) for flush in (False, True)],
)
def test_fences_do_not_outlive_a_test(mode, repeat):
    Account.objects.create(email=EMAIL)
    for _ in range(2):
        credit_points.apply([EMAIL, 5], task_id="same", throw=True)
    assert Account.objects.get().points == 5


def test_own_connections_use_the_test_database(db):
    with harness.database.begin() as session:
        assert session.scalar(text("SELECT current_database()")) == connection.settings_dict["NAME"]


def test_worker_fixture_uses_the_test_database(harness_worker):
    place_order(EMAIL, 3)
    harness_worker.until(lambda: Account.objects.get().points == 3, 90)


def test_management_commands(letter):
    output = io.StringIO()
    call_command("harness", "dead-letters", "list", "--json", stdout=output)
    assert letter.job_id in json.dumps(json.loads(output.getvalue()))
    with pytest.raises(CommandError):
        call_command("harness", "dead-letters", "show", "999999")
    call_command("makemigrations", "--check", "--dry-run")
    call_command("dumpdata")
    call_command("check", "--deploy", "--tag=harness", "--database=default", "--fail-level=WARNING")


def test_check_reports_a_wrong_app(settings):
    settings.JOB_HARNESS_APP = "missing"
    with pytest.raises(CommandError, match=r"harness\.E001.*'missing'"):
        call_command("check")


def test_admin_requires_permissions(letter, client):
    assert client.get(LIST).status_code == 302
    assert staff().get(LIST).status_code == 403
    viewer = staff("view")
    assert LIST.encode() in viewer.get("/admin/").content
    for url in (LIST, f"{LIST}{letter.id}/change/"):
        page = viewer.get(url).content
        assert b"ValueError" in page
        assert b"someone" not in page
    for action in ("replay", "discard"):
        assert act(viewer, action, letter, confirm="1", reason="because").status_code == 403


def test_admin_escapes_masks_and_audits_arguments(letter):
    page = staff("view", "view_payload").get(f"{LIST}{letter.id}/change/").content
    assert b"&lt;b&gt;someone" in page
    assert b"<b>" not in page
    assert b"dummy-password" not in page
    assert ("staff-view-view_payload", "viewed") in sql("SELECT actor, action FROM core.audit_log")


def test_admin_replays_once_after_confirmation(letter, harness_jobs):
    client = staff("view", "replay")
    assert f'value="{letter.id}:0"'.encode() in act(client, "replay", letter).content
    assert harness_jobs.drain() == []
    for expected in (1, 0):
        act(client, "replay", letter, confirm="1")
        assert len(harness_jobs.drain()) == expected
    assert sql("SELECT actor FROM core.audit_log WHERE action = 'replayed'") == [("staff-view-replay",)]


@pytest.mark.parametrize("path", ["action/", "bulk/"])
def test_admin_offers_current_limits_after_a_timeout(letter, admin_client, path):
    sql("""UPDATE core.dead_letters SET reason = 'timed_out', headers = '{"timelimit": [2, 1]}' RETURNING id""")
    form = {"action": "replay", "selected": f"{letter.id}:0", "seen": 1}
    page = admin_client.post(LIST + path, form).content
    assert b'<input type="checkbox" name="current_limits">' in page  # not ticked: the sender may have chosen the limits
    assert b"No worker is known to read the queue" in page
    admin_client.post(LIST + path, form | {"confirm": "1", "current_limits": "on"})
    assert sql("SELECT id FROM core.audit_log WHERE details ?| ARRAY['time_limits', 'current_limits']")


@pytest.mark.parametrize("path", ["action/", "bulk/?reason=swallowed"])
def test_admin_replays_a_swallowed_error_only_if_the_box_is_ticked(letter, admin_client, path):
    sql("UPDATE core.dead_letters SET reason = 'swallowed' RETURNING id")
    form = {"action": "replay", "selected": f"{letter.id}:0", "seen": 1}
    started = "SELECT FROM core.dead_letters WHERE status = 'replayed' UNION ALL SELECT FROM core.bulk_acts"
    assert b'name="rerun_finished" required' in admin_client.post(LIST + path, form).content
    assert b"returned normally" in admin_client.post(LIST + path, form | {"confirm": "1"}, follow=True).content
    assert not sql(started)
    admin_client.post(LIST + path, form | {"confirm": "1", "rerun_finished": "on"})
    assert sql(started)


def test_admin_discard_requires_a_reason(letter):
    client = staff("view", "discard")
    for reason, status in (("", "pending_review"), ("obsolete", "discarded")):
        act(client, "discard", letter, confirm="1", reason=reason)
        assert sql("SELECT status FROM core.dead_letters") == [(status,)]


def test_admin_is_scoped_by_identity(letter, admin_client, monkeypatch):
    other = identity.Identity("other", frozenset(identity.Permission) - {"platform"}, frozenset({"other"}))
    monkeypatch.setattr(DeadLetterAdmin, "get_identity", lambda self, request: other)
    assert b"No dead letters" in admin_client.get(LIST).content
    assert admin_client.get(f"{LIST}{letter.id}/change/").status_code == 404
    assert act(admin_client, "replay", letter, confirm="1").status_code == 404


def test_admin_paginates_and_rejects_bad_input(letter, harness_jobs, admin_client, monkeypatch):
    monkeypatch.setattr(DeadLetterAdmin, "list_per_page", 1)
    harness_jobs.run(login, "a", "b")
    older = admin_client.get(LIST).context["page"].older
    assert [row.id for row in admin_client.get(LIST, {"before": older}).context["page"].rows] == [letter.id]
    for query in ({"before": "9" * 30}, {"task": "\x00"}, {"status": "?"}):
        assert b"errorlist" in admin_client.get(LIST, query).content
    assert b"whole number" in act(admin_client, "replay", letter, selected="x").content


def test_admin_lists_job_ids_and_selects_all(letter, harness_jobs, admin_client, monkeypatch):
    for name in "ab":
        harness_jobs.run(login, name, "dummy-password")
    page = admin_client.get(LIST)
    assert (letter.job_id.encode() in page.content, b"3 dead letters" in page.content) == (True, True)
    assert len(act(admin_client, "replay", letter, selected=page.context["pending"]).context["letters"]) == 3

    monkeypatch.setattr(DeadLetterAdmin, "list_per_page", 1)
    assert b"Discard all that match" in admin_client.get(LIST).content
    assert b"all that match" not in staff("view", "discard").get(LIST).content
    assert staff("view", "replay").post(f"{LIST}bulk/", {"action": "replay"}).status_code == 403
    asked = admin_client.post(f"{LIST}bulk/?tenant=acme", {"action": "discard"}).context
    confirmed = {"action": "discard", "confirm": "1", "reason": "x", **asked["preview"].fields}
    outdated = admin_client.post(f"{LIST}bulk/?tenant=acme", confirmed | {"stamp": "0"}, follow=True)
    assert b"since it was shown" in outdated.content
    for query in ("tenat=acme", "tenant=acme"):
        admin_client.post(f"{LIST}bulk/?{query}", confirmed)
    assert sql("SELECT letter_id FROM core.bulk_dead_letters") == [(letter.id,)]


def test_own_views_list_and_replay_dead_letters(letter, harness_jobs, client, settings):
    letters = harness.dead_letters(tenant="acme")

    async def show(request):
        return JsonResponse({"items": [asdict(each) for each in await letters.alist(task=login)]})

    @transaction.atomic
    def retry(request, letter_id):
        return JsonResponse({"result": letters.replay(letter_id)})

    settings.ROOT_URLCONF = (path("", show), path("<int:letter_id>", retry))
    assert b"dummy-password" not in (page := client.get("/")).content
    assert client.post(f"/{page.json()['items'][0]['id']}").json() == {"result": "replayed"}
    harness_jobs.drain()
    assert [each.replays for each in letters.list()] == [1]


def test_admin_confirmation_shows_each_error(letter, admin_client):
    sql("UPDATE core.dead_letters SET error_message = 'ledger is locked' RETURNING id")
    assert b"ValueError: ledger is locked" in act(admin_client, "discard", letter).content


def test_admin_masks_secrets_of_tasks_that_only_workers_import(letter, admin_client, monkeypatch):
    monkeypatch.setattr(harness.app.loader, "default_modules", ("tests.contrib.project.worker_tasks",))
    sql("UPDATE core.dead_letters SET task = 'rotate' RETURNING id")
    _import_tasks.cache_clear()
    page = admin_client.get(f"{LIST}{letter.id}/change/").content
    assert b"someone" in page
    assert b"dummy-password" not in page
