from django.test import TestCase

from harness.testing import Jobs

from .celery import app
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
