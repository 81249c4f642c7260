"""Connect the harness to Django's migrations and system checks."""

from django.apps import AppConfig
from django.core import checks
from django.db.models.signals import post_migrate, pre_migrate

lazy from harness.contrib.django.checks import check_configuration, check_tables
lazy from harness.contrib.django.tables import flush_test_tables, migrate_tables


class HarnessConfig(AppConfig):
    name = "harness.contrib.django"
    label = "harness"
    verbose_name = "Jobs"

    def ready(self) -> None:
        checks.register(check_configuration, "harness")
        checks.register(check_tables, "harness", checks.Tags.database, deploy=True)
        pre_migrate.connect(migrate_tables, sender=self)
        post_migrate.connect(flush_test_tables, sender=self)
