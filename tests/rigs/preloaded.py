"""What the processes of `forked` have imported before they are forked: Celery's command with the harness, and what a
worker, the processes of its pool, `harness migrate` and the apps of the tests import later."""

# ruff: noqa: E402, F401
import gc

gc.disable()  # nothing that is imported here is ever thrown away
from functools import cache

import celery.app.control
import celery.app.events
import celery.app.log
import celery.apps.worker
import celery.bin.celery
import celery.fixups.django
import celery.loaders.app
import celery.utils.imports
import celery.worker.autoscale
import celery.worker.consumer.delayed_delivery
import psycopg2.extras
import redis.utils
from billiard import popen_fork, sharedctypes
from billiard.util import get_pdeathsig

import harness.app
import harness.cli.main
import harness.store.migrations
import harness.testing.worker
from harness.db.database import Database
from harness.store.store import Store

# Each process of a pool looks after its death signal. For that, cffi reads a line of C, and makes a parser first.
get_pdeathsig()
# Each worker, and each command, begins with these: what they make is kept for the process.
Store.of("core")
Database("postgresql://nobody@127.0.0.1:1/nowhere").dispose()
# For its result backend, Celery reads what each installed package offers.
celery.utils.imports.entry_points = cache(celery.utils.imports.entry_points)
celery.utils.imports.load_extension_class_names("celery.result_backends")
# Its own version, which it tells each server.
redis.utils.get_lib_version()
gc.freeze()
gc.enable()
