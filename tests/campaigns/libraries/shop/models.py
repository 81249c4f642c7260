from auditlog.registry import auditlog
from dirtyfields import DirtyFieldsMixin
from django.db import models
from django_fsm import FSMField, transition
from model_utils import FieldTracker
from mptt.models import MPTTModel, TreeForeignKey
from reversion import register
from safedelete.models import SafeDeleteModel
from simple_history.models import HistoricalRecords
from taggit.managers import TaggableManager


class Named(models.Model):
    name = models.TextField(default="first")

    class Meta:
        abstract = True


class Note(Named):
    pass


class Price(Named):
    pass


class Contract(Named):
    history = HistoricalRecords()


@register
class Page(Named):
    pass


class Account(Named):
    pass


auditlog.register(Account)


class Ticket(Named):
    tracker = FieldTracker()


class Profile(DirtyFieldsMixin, Named):
    pass


class Article(Named):
    tags = TaggableManager()


class Category(MPTTModel, Named):
    parent = TreeForeignKey("self", models.CASCADE, null=True)


class Customer(SafeDeleteModel, Named):
    pass


class Document(Named):
    file = models.FileField()


class Shipment(Named):
    state = FSMField(default="packed")

    @transition(state, source="packed", target="sent")
    def send(self):
        self.name = "sent"
