import os
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock
from uuid import uuid4

from django.db import connection
from django.test import TestCase, TransactionTestCase

from harness.testing import Jobs, Worker

from .celery import app, harness
from .models import Account
from .orders import place_order
from .tasks import credit_points, send_receipt

EMAIL = "buyer@example.com"


class OrderTests(TestCase):
    def setUp(self) -> None:
        self.jobs = self.enterContext(Jobs(app))

    def test_order_credits_points_and_sends_a_receipt(self) -> None:
        place_order(EMAIL, 50)
        self.jobs.drain()
        assert Account.objects.get().points == 50
        self.jobs.assert_enqueued(send_receipt, args=(EMAIL, 50))

    def test_duplicate_delivery_counts_once(self) -> None:
        Account.objects.create(email=EMAIL)
        for _ in range(2):
            self.jobs.run(credit_points, EMAIL, 50, job_id="order-1")
        assert Account.objects.get().points == 50

    def test_dead_letter_can_be_replayed(self) -> None:
        self.jobs.run(credit_points, EMAIL, 50)
        self.jobs.assert_dead(credit_points, error="No account")
        Account.objects.create(email=EMAIL)
        self.jobs.replay(credit_points)
        assert Account.objects.get().points == 50


class RehearsalTests(TransactionTestCase):
    def setUp(self) -> None:
        self.enterContext(mock.patch.dict(os.environ, CELERY_BROKER_URL="harness://"))  # so that no Redis is needed
        folder = Path(self.enterContext(TemporaryDirectory()))
        url = harness.database.engine.url.set(database=connection.settings_dict["NAME"])  # --parallel uses a clone
        database_url = url.render_as_string(hide_password=False)
        worker = Worker(
            "shop", folder, broker_url="harness://", database_url=database_url, service=harness.settings.service
        )
        self.worker = self.enterContext(worker)

    def test_credit_survives_every_fault(self) -> None:
        def prepare() -> object:
            account = Account.objects.create(email=f"{uuid4()}@example.com")
            return credit_points.s(account.email, 50)

        rehearsal = self.worker.rehearse(prepare, lambda email, points: Account.objects.get(email=email).points)
        assert rehearsal.expected == 50
