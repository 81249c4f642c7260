"""A harness for Celery jobs: each takes effect exactly once, or leaves evidence.

from harness import Harness, JobTask, Job, Batch, Permanent, RetryLater, NotReady, Policy, backoff
"""

from harness.app import Harness
from harness.core.attached import Attached
from harness.core.errors import (
    ConflictingJob,
    DualWrite,
    HarnessError,
    InvalidPayload,
    NoRoute,
    NotReady,
    OutcomeUnknown,
    Permanent,
    RetryLater,
    UsageError,
)
from harness.core.policy import Policy, backoff
from harness.delivery.types import Batch, Job
from harness.deprecated import imports as _imports  # noqa: F401
from harness.jobs.task import JobTask
from harness.sources.dead_letter_queues import DeadLetterQueue
from harness.sources.incoming import Incoming, Received
from harness.sources.pubsub import PubSub
from harness.sources.readers import CloudEvents, Delivered, Fields, Unfit, Unreadable
from harness.sources.redis_streams import RedisStream, reclaim_stale
from harness.sources.signatures import Hmac
from harness.sources.webhooks import Http
from harness.store.enqueue import Enqueued

__all__ = [
    "Attached",
    "Batch",
    "CloudEvents",
    "ConflictingJob",
    "DeadLetterQueue",
    "Delivered",
    "DualWrite",
    "Enqueued",
    "Fields",
    "Harness",
    "HarnessError",
    "Hmac",
    "Http",
    "Incoming",
    "InvalidPayload",
    "Job",
    "JobTask",
    "NoRoute",
    "NotReady",
    "OutcomeUnknown",
    "Permanent",
    "Policy",
    "PubSub",
    "Received",
    "RedisStream",
    "RetryLater",
    "Unfit",
    "Unreadable",
    "UsageError",
    "backoff",
    "reclaim_stale",
]
