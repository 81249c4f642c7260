"""Run by Django's test runner, with the alias `ledger` in `once_databases`."""

from django.db import connections, transaction
from django.test import TransactionTestCase

from harness.contrib.django.project import get_harness


class OnceInLedger(TransactionTestCase):
    databases = frozenset({"default", "ledger"})

    def test_step_is_new_only_once(self):
        answers = []
        for _ in range(2):
            with transaction.atomic("ledger"):
                answers.append(get_harness().once(connections["ledger"], "step", job_id="a"))
        assert answers == [True, False]

    test_step_is_new_again_in_the_next_test = test_step_is_new_only_once
