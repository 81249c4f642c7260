"""Imports and caches that the fork server prepares once for all forked workers and commands.

Do not add `sentry_sdk`: it imports `gevent.monkey`, which some test apps take for the gevent pool.
"""

# ruff: noqa: E402, F401
import gc

gc.disable()  # these imports create no garbage
import traceback
from functools import cache

import celery.__main__
import celery.app.control
import celery.app.events
import celery.app.log
import celery.apps.worker
import celery.backends.redis
import celery.bin.celery
import celery.fixups.django
import celery.loaders.app
import celery.utils.imports
import celery.worker.autoscale
import celery.worker.consumer.delayed_delivery
import kombu.transport.redis
import psycopg2.extras
import redis.utils
from billiard import popen_fork, sharedctypes, synchronize
from billiard.util import get_pdeathsig

import harness.app
import harness.ops.cli.main
import harness.options
import harness.schema.migrations
import harness.testing.worker
import harness.transaction.adapters
import harness.wiring
from harness.db.database import Database
from harness.store.store import Store

# Every pool process makes this call, for which cffi first builds a C parser.
get_pdeathsig()
# Warm the per-process caches that every worker and command uses.
Store.of("core")
Database("postgresql://nobody@127.0.0.1:1/nowhere").dispose()
# Celery scans the entry points of every installed package for result backends.
celery.utils.imports.entry_points = cache(celery.utils.imports.entry_points)
celery.utils.imports.load_extension_class_names("celery.result_backends")
# redis-py looks up its own version to send it to the server.
redis.utils.get_lib_version()
# The first traceback imports its colours.
traceback.format_stack()
gc.freeze()
gc.enable()
