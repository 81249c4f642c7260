"""Send jobs from Django, which needs a process of its own. Usage: DATABASE BROKER DRIVER."""

import sys
import unittest
from unittest import mock
from uuid import uuid4

from sqlalchemy import make_url

DATABASE, BROKER, DRIVER = sys.argv[1:]
if DRIVER == "psycopg2":
    sys.modules["psycopg"] = None

import django  # noqa: E402
from django.conf import settings  # noqa: E402

url = make_url(DATABASE)
address = {"NAME": url.database, "USER": url.username, "PASSWORD": url.password, "HOST": url.host, "PORT": url.port}
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "ATOMIC_REQUESTS": True, **address}},
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["testserver"],
)
django.setup()

from django.db import connection, models, transaction  # noqa: E402
from django.http import HttpResponse  # noqa: E402
from django.test import Client, TestCase  # noqa: E402
from django.urls import path  # noqa: E402

from tests.jobs.senders import shop  # noqa: E402
from tests.jobs.senders.site import Site  # noqa: E402
from tests.rigs.workers import State  # noqa: E402

site = Site(DATABASE, BROKER, State(DATABASE), None, shop.build(DATABASE, BROKER, database="django"))


class Order(models.Model):
    id = models.TextField(primary_key=True)
    address = models.TextField(default="new")

    class Meta:
        app_label = "shop"
        db_table = "orders"


def place(request, order_id):
    Order.objects.create(id=order_id)
    site.send(order_id)
    site.wait_until_parked(order_id)
    return HttpResponse()


def release(result):
    with mock.patch.object(type(result), "state", "PENDING"):  # this app has no result backend
        result.ready()


urlpatterns = [path("<order_id>", place)]


class Senders(unittest.TestCase):
    def setUp(self):
        self.order_id = uuid4().hex

    def test_job_waits_for_an_atomic_request(self):
        for order_id in (self.order_id, uuid4().hex):  # the connection's next transaction has another name
            assert Client().post(f"/{order_id}").status_code == 200
            assert site.wait_until_seen(order_id) == ["new"]

    def test_job_that_is_sent_in_a_savepoint_waits_for_the_outer_commit(self):
        def ship(instance, **_):
            site.send(instance.id)

        models.signals.post_save.connect(ship)
        self.addCleanup(models.signals.post_save.disconnect, ship)
        with transaction.atomic():
            with transaction.atomic():
                Order.objects.create(id=self.order_id)
            site.wait_until_parked(self.order_id)
        assert site.wait_until_seen(self.order_id) == ["new"]

    def test_reader_is_not_waited_for_until_it_writes(self):
        with transaction.atomic():
            Order.objects.count()
            site.send(f"{self.order_id}-first")
            assert site.wait_until_seen(f"{self.order_id}-first") == [None]
            place(None, self.order_id)
        assert site.wait_until_seen(self.order_id) == ["new"]

    def test_ready_ends_the_wait_of_its_job_only_after_a_savepoint_was_rolled_back(self):
        with transaction.atomic():
            place(None, self.order_id)
            before = site.send(f"{self.order_id}-before")
            with transaction.atomic():
                transaction.set_rollback(True)
            for result in (before, site.send(f"{self.order_id}-after")):
                release(result)
                assert site.wait_until_seen(result.id) == [None]
            site.wait_until_parked(self.order_id)
        assert site.wait_until_seen(self.order_id) == ["new"]

    def test_job_waits_for_a_manual_commit(self):
        transaction.set_autocommit(False)
        self.addCleanup(transaction.set_autocommit, True)
        for order_id in (self.order_id, uuid4().hex):
            place(None, order_id)
            connection.commit()
            assert site.wait_until_seen(order_id) == ["new"]


class InTestCase(TestCase):
    def test_job_does_not_wait(self):
        order = Order.objects.create(id=uuid4().hex)
        site.send(order.id)
        assert site.wait_until_seen(order.id) == [None]


unittest.main(argv=sys.argv[:1])
