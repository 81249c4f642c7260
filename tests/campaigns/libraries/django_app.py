"""Programs of a Django application. Each is named after the library that it uses."""

# ruff: noqa: E402

import io
import logging
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import partial

import django

from tests.transaction.libraries.twins import Twins, say

os.environ["DJANGO_SETTINGS_MODULE"] = f"{__package__}.settings"
django.setup()

import anthropic
import boto3
import duckdb
import httpx
import loguru
import openai
import openpyxl
import requests
import reversion
import structlog
import tablib
import waffle
from auditlog.models import LogEntry
from django.apps import apps
from django.contrib.auth.models import User
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.core.management import call_command
from django.db import connections
from django.db.transaction import atomic, on_commit
from django_db_logger.db_log_handler import DatabaseLogHandler
from django_db_logger.models import StatusLog
from guardian.shortcuts import assign_perm
from import_export.resources import modelresource_factory
from langchain_core.runnables import RunnableParallel
from langchain_core.tools import tool
from PIL import Image
from rest_framework.serializers import ModelSerializer
from reversion.models import Version
from waffle.models import Switch

from tests.campaigns.libraries.shop import models
from tests.campaigns.libraries.shop.models import Note

API = os.environ["API_URL"]
QUESTION = {"model": "mock", "max_tokens": 9, "messages": [{"role": "user", "content": "hi"}]}


def sql(statement, using="legacy"):
    with connections[using].cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchall() if cursor.description else None


def take_rows():
    rows = [f"mysql {note}" for (note,) in sql("SELECT note FROM shop.posts")]
    rows += StatusLog.objects.values_list("msg", flat=True)
    for model in apps.get_app_config("shop").get_models():
        rows += [f"{model.__name__} {name}" for (name,) in sql(f"SELECT name FROM {model._meta.db_table}", "default")]
    kept = ("auth_permission", "django_content_type")
    tables = [model._meta.db_table for model in apps.get_models() if model._meta.db_table not in kept]
    sql(f"TRUNCATE {', '.join(tables)} CASCADE", "default")
    sql("DELETE FROM shop.posts")
    return sorted(rows)


twins = Twins(take_rows, database="django")
app, program = twins.app, twins.program


@app.task(name="prepare")
def prepare():
    call_command("migrate", run_syncdb=True, verbosity=0)
    sql("CREATE DATABASE IF NOT EXISTS shop")
    sql("CREATE TABLE IF NOT EXISTS shop.posts (id int PRIMARY KEY, note text)")
    sql("CREATE PROCEDURE shop.count_posts() SELECT count(*) FROM shop.posts")


def rename(instance, name):
    instance.name = name
    instance.save()
    return instance


def write(name):
    Note.objects.create(name=name)


def closing_connections(function, *arguments):
    try:
        return function(*arguments)
    finally:
        connections.close_all()


@program
def simple_history(job):
    contract = rename(models.Contract.objects.create(), "second")
    say([(each.history_type, each.name) for each in contract.history.all()])


@program
def django_reversion(job):
    page = models.Page.objects.create()
    for name in "second", "third":
        with reversion.create_revision():
            rename(page, name)
    say([each.field_dict["name"] for each in Version.objects.get_for_object(page)])


@program
def auditlog(job):
    account = rename(rename(models.Account.objects.create(), "second"), "third")
    say([each.changes["name"] for each in LogEntry.objects.get_for_object(account).order_by("id")])


@program
def model_utils(job):
    ticket = models.Ticket.objects.create()
    ticket.name = "second"
    say(ticket.tracker.changed())
    ticket.save()
    say(ticket.tracker.changed())


@program
def dirtyfields(job):
    profile = models.Profile.objects.create()
    profile.name = "second"
    say(profile.get_dirty_fields())
    profile.save_dirty_fields()
    say(profile.is_dirty())


@program
def taggit(job):
    article = models.Article.objects.create()
    article.tags.add("red", "green")
    article.tags.set(["red", "blue"])
    say(sorted(article.tags.names()))


@program
def mptt(job):
    root = models.Category.objects.create()
    with atomic(), models.Category.objects.delay_mptt_updates():
        models.Category.objects.create(name="leaf", parent=models.Category.objects.create(name="branch", parent=root))
    root.refresh_from_db()
    say([each.name for each in root.get_descendants()])


@program
def safedelete(job):
    models.Customer.objects.create().delete()
    say(models.Customer.objects.count(), models.Customer.all_objects.count())


@program
def django_fsm(job):
    shipment = models.Shipment.objects.create()
    shipment.send()
    shipment.save()
    say(shipment.state)


@program
def django_cleanup(job):
    document = models.Document.objects.create(file=ContentFile(b"1", "draft.txt"))
    names = [document.file.name]
    for name in "second.txt", "final.txt":
        document.file.save(name, ContentFile(b"2"))
        names.append(document.file.name)
    on_commit(lambda: say([default_storage.exists(name) for name in names]))


@program
def cacheops(job):
    price = models.Price.objects.create()
    for name in "second", "third":
        say(models.Price.objects.get(pk=price.pk).name)
        rename(price, name)
    on_commit(lambda: say(models.Price.objects.get(pk=price.pk).name))


@program
def django_waffle(job):
    switch = Switch.objects.create(name="beta", active=True)
    on_commit(lambda: say(waffle.switch_is_active(switch.name)))


@program
def guardian(job):
    user, note = User.objects.create(username="ann"), Note.objects.create()
    assign_perm("change_note", user, note)
    say(user.has_perm("shop.change_note", note))


@program
def import_export(job):
    resource = modelresource_factory(Note)()
    for is_dry in True, False:
        dataset = tablib.Dataset(["", "one"], ["", "two"], headers=["id", "name"])
        say(resource.import_data(dataset, dry_run=is_dry, use_transactions=True).totals)


class NoteSerializer(ModelSerializer):
    class Meta:
        model, fields = Note, ["name"]


@program
def rest_framework(job):
    serializer = NoteSerializer(data=[{"name": "one"}, {"name": "two"}], many=True)
    serializer.is_valid(raise_exception=True)
    serializer.save()
    say(serializer.data)


log = logging.Logger("shop")
log.addHandler(DatabaseLogHandler())


@program
def db_logger(job):
    log.info("started")
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(partial(closing_connections, log.info), ["fetched one", "fetched two"]))


@program
def structlog_context(job):
    for order in 1, 2:
        with structlog.contextvars.bound_contextvars(order=order), atomic():
            on_commit(lambda: say(structlog.contextvars.get_contextvars()))


@program
def loguru_with_a_queue(job):
    sink = loguru.logger.add(DatabaseLogHandler(), format="{message}", enqueue=True)
    loguru.logger.info("queued")
    loguru.logger.remove(sink)


@program
def requests_session(job):
    with requests.Session() as session:
        write(session.post(API, json={}, timeout=60).json()["id"])


@program
def httpx_in_threads(job):
    with httpx.Client() as client, ThreadPoolExecutor(2) as pool:
        for response in pool.map(client.get, [API, API]):
            write(response.json()["id"])


@program
def boto3_upload(job):
    boto3.client("s3").upload_fileobj(io.BytesIO(b"report"), "reports", "today")
    write("uploaded")


@program
def openai_chat(job):
    with openai.OpenAI() as client:
        write(client.chat.completions.create(**QUESTION).choices[0].message.content)


@program
def anthropic_message(job):
    with anthropic.Anthropic() as client:
        write(client.messages.create(**QUESTION).content[0].text)


@tool
def look_up(topic: str) -> int:
    """Count the notes on a topic."""
    return closing_connections(Note.objects.filter(name=topic).count)


@tool
def remember(topic: str) -> None:
    """Store a note."""
    closing_connections(write, topic)


@program
def langchain_tool_reads(job):
    write(str(RunnableParallel(first=look_up, second=look_up).invoke("tea")))


@program
def langchain_tool_writes(job):
    RunnableParallel(stored=remember).invoke("tea")


@program
def pillow_thumbnail(job):
    image = Image.new("RGB", (64, 32))
    image.thumbnail((8, 8))
    image.save(content := io.BytesIO(), "PNG")
    models.Document.objects.create(name=str(image.size), file=ContentFile(content.getvalue(), "small.png"))


@program
def openpyxl_export(job):
    write("one")
    book = openpyxl.Workbook()
    for row in Note.objects.values_list("name").iterator():
        book.active.append(row)
    book.save(content := io.BytesIO())
    say(list(openpyxl.load_workbook(content).active.values))


@program
def duckdb_scratch(job):
    with duckdb.connect() as scratch:
        scratch.execute("CREATE TABLE numbers AS FROM range(5)")
        write(str(scratch.execute("SELECT sum(range) FROM numbers").fetchone()))


@program
def mysql_read(job):
    write(str(sql("SELECT count(*) FROM shop.posts")))


@program
def mysql_temporary_table(job):
    sql("CREATE TEMPORARY TABLE shop.wanted (id int)")
    sql("INSERT INTO shop.wanted VALUES (1), (2)")
    say(sql("SELECT count(*) FROM shop.wanted"))
    sql("DROP TABLE shop.wanted")


@program
def mysql_call(job):
    say(sql("CALL shop.count_posts()"))


@program
def mysql_insert(job):
    sql("INSERT INTO shop.posts VALUES (1, 'posted')")


@program
def mysql_replace(job):
    with suppress(Exception):  # which does not save the job
        sql("REPLACE INTO shop.posts VALUES (1, 'posted')")


UPSERT = "INSERT INTO shop.posts VALUES (1, 'posted') ON DUPLICATE KEY UPDATE note = 'posted'"


@program
def mysql_upsert(job):
    sql(UPSERT)


@program
def mysql_declared_upsert(job):
    with job.outside_transaction() if job else nullcontext():
        sql(UPSERT)
