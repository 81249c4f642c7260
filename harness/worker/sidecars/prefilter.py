"""Give the relay's `Prefilter` the app's jobs and a way to read their messages."""

from functools import partial

from harness.arguments import marks
from harness.brokers.messages import SENT_AT, decode_payload, parse_timestamp
from harness.canvas.callbacks import has_callbacks
from harness.core.ids import uuid7_time
from harness.relay.prefilter import Content, Prefilter
from harness.runtime import Runtime
from harness.store.inbox import InboxRow
from harness.worker.extensions import get_extensions


def build_prefilter(harness: Runtime) -> Prefilter:
    """Build the prefilter for the harness's service."""
    service = harness.settings.service
    filters = get_extensions(harness).relay_filters
    read = partial(_read, harness)
    return Prefilter(harness.database, harness.store, service, harness.jobs, read, filters, harness.highest_first)


def _read(harness: Runtime, row: InboxRow) -> Content:
    args, kwargs, embed = decode_payload(row.message, harness.accepts)
    args, kwargs = marks.attach(args, kwargs, embed)
    headers = row.message.headers
    sent_at = parse_timestamp(headers.get(SENT_AT)) or uuid7_time(row.job_id)
    is_plain = not (has_callbacks(embed or {}) or headers.get("expires") or headers.get("eta"))
    return Content((tuple(args), dict(kwargs)), sent_at, is_plain)
