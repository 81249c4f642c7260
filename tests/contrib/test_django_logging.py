"""Importing the tasks for masking leaves the logging of a Django web process as it is."""

import os
import subprocess
import sys

PROGRAM = """
import logging
import sys

import django
from celery import Celery
from django.conf import settings

from harness import Harness

django.setup()
harness = Harness(Celery("shop", include=["shop_tasks"]), database_url=sys.argv[1])
log = logging.getLogger("shop.views")
logging.root.addHandler(logging.StreamHandler(sys.stdout))
harness.dead_letters().list()
log.error("%s %s", "shop_tasks" in sys.modules, settings.LOGGING_CONFIG)
"""


def test_listing_dead_letters_keeps_loggers_and_handlers(database, tmp_path):
    (tmp_path / "shop_settings.py").write_text("LOGGING = {'version': 1, 'root': {'level': 'ERROR'}}")
    (tmp_path / "shop_tasks.py").touch()
    env = os.environ | {"DJANGO_SETTINGS_MODULE": "shop_settings"}
    output = subprocess.check_output([sys.executable, "-c", PROGRAM, database], cwd=tmp_path, env=env, text=True)
    assert output == "True logging.config.dictConfig\n"
