from django.db import models


class Account(models.Model):
    balance = models.IntegerField(default=0)
    status = models.TextField(default="pending")


class Tag(models.Model):
    account = models.OneToOneField(Account, models.CASCADE)
    kind = models.IntegerField()
