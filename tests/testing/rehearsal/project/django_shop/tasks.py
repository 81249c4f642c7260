import contextlib

from asgiref.sync import async_to_sync
from django.contrib.contenttypes.models import ContentType
from django.db import DatabaseError, transaction
from django.db.models import F

from django_shop.celery import app, harness
from django_shop.models import Account, Tag


def credit(account, cents):
    Account.objects.filter(pk=account).update(balance=F("balance") + cents)


@harness.job
def charge(account: int, cents: int) -> None:
    kind = ContentType.objects.get_for_model(Account)  # only a new process queries it
    Tag.objects.get_or_create(account_id=account, kind=kind.pk)
    for row in Account.objects.filter(pk=account).iterator():
        credit(row.pk, cents)


@harness.job
def swallows(account: int, cents: int) -> None:
    with contextlib.suppress(DatabaseError), transaction.atomic():
        credit(account, cents)


@harness.job
def sends_on_commit(account: int, cents: int) -> None:
    transaction.on_commit(lambda: charge.delay(account, cents))


@harness.job
async def charge_async(account: int, cents: int) -> None:
    row = await Account.objects.aget(pk=account)
    row.balance += cents
    await row.asave()


async def credit_async(account, cents):
    await Account.objects.filter(pk=account).aupdate(balance=F("balance") + cents)


@harness.job
def runs_a_coroutine(account: int, cents: int) -> None:
    async_to_sync(credit_async)(account, cents)


@harness.job(atomic=False)
def guarded(account: int, cents: int) -> None:
    with transaction.atomic():
        if harness.once("charge"):
            credit(account, cents)


@app.task
def returns_early(account, cents):
    row = Account.objects.get(pk=account)
    if row.status == "pending":
        row.status = "processing"
        row.save()
        row.status, row.balance = "done", cents
        row.save()


@harness.job
async def enqueues_async(account: int, cents: int) -> None:
    harness.enqueue(charge_async, account, cents)
