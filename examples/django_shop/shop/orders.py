from django.db import transaction

from .celery import harness
from .models import Account
from .tasks import credit_points


def place_order(email: str, total: int) -> None:
    """Create the account and its job together, or neither."""
    with transaction.atomic(), harness.sending():
        Account.objects.get_or_create(email=email)
        credit_points.delay(email, total)
