"""A recommended configuration: copy it, then change what your project needs. The example app uses it as it is.

    app.config_from_object("celeryconfig")

CELERY_BROKER_URL and HARNESS_DATABASE_URL in the environment override this file.
"""

import os

# broker_url = "amqp://user:password@localhost//"  # or redis://localhost:6379/0
# harness_database_url = "postgresql+psycopg2://user:password@localhost/billing"

# Change this: it is the example's queue. An existing app keeps the queue in which its messages wait. A new app needs a
# name of its own, because every Celery app on the broker defaults to "celery".
task_default_queue = "github_ledger"

# Do not prefetch jobs behind a slow one.
worker_prefetch_multiplier = 1

# A hung job holds its fence, connection and process. The soft limit raises in the handler, and the hard limit kills the
# process. Both count as a failed attempt.
task_soft_time_limit = 240
task_time_limit = 300

# Let running jobs commit when the broker connection breaks. Their redeliveries are deduplicated.
worker_cancel_long_running_tasks_on_connection_loss = False

# A worker that starts before its broker waits for it.
broker_connection_retry_on_startup = True

_broker = os.environ.get("CELERY_BROKER_URL") or globals().get("broker_url", "")
if str(_broker).startswith(("redis", "valkey", "sentinel")):
    # Seconds before Redis redelivers an unacknowledged message. Keep it above the hard time limit. A killed worker's
    # messages return sooner, when its heartbeats stop.
    broker_transport_options = {"visibility_timeout": 600}

# JSON only: unpickling a message can run arbitrary code. These are Celery's defaults.
task_serializer = "json"
accept_content = ["json"]

# Events for Flower and other monitors.
worker_send_task_events = True
task_send_sent_event = True

# Elected workers start a relay. Use "off" if you run `celery -A yourapp harness relay` as a separate service.
harness_relay = os.environ.get("HARNESS_RELAY", "worker")

# Alerts, for whichever of these variables is set. Set them for beat and the console too, which send alerts while no
# worker is running. ALERT_URL is an Apprise URL, and HEARTBEAT_URL that of an outside monitor. They need the `alerts`
# extra.
harness_alerts = [
    {"type": kind, "url": f"${variable}"}
    for kind, variable in (("apprise", "ALERT_URL"), ("heartbeat", "HEARTBEAT_URL"))
    if os.environ.get(variable)
]

# Other common settings. docs/reference/settings.md lists them all.
#
# harness_service = "billing"            # default: the name of the Celery app
# harness_schema = "core"                # the PostgreSQL schema of its tables
# harness_metrics_port = 9809            # each worker's metrics and probes; default: HARNESS_METRICS_PORT
# harness_processed_ttl = 7 * 86_400     # seconds to remember a job ID; must exceed every retry window
# harness_prune_every = 3_600            # seconds between pruning runs; None disables them
# harness_replay_every = 60              # seconds between automatic replays (can_replay); None disables them
# harness_alert_every = 60               # seconds between checks for unreported dead letters; None disables them
#
# A queue's policy overrides those of its jobs.
# harness_policies = {
#     "slow-provider": Policy(wait=backoff(base=300, cap=6 * 3600), reason="its outages last for hours"),
# }
