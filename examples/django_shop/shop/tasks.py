from celery import shared_task
from django.core.mail import send_mail
from django.db.models import F

from harness import JobTask, Permanent

from .models import Account


@shared_task(base=JobTask)
def credit_points(email: str, points: int) -> None:
    """A job: its update takes effect exactly once, and the receipt is sent only if it commits."""
    if not Account.objects.filter(email=email).update(points=F("points") + points):
        raise Permanent(f"No account for {email}.")
    send_receipt.delay(email, points)


@shared_task
def send_receipt(email: str, points: int) -> None:
    """A tracked task: it runs as on plain Celery, and a failure becomes a dead letter."""
    send_mail("Your order", f"You earned {points} points.", "shop@example.com", [email])
