"""The names that are independent of the broker, rejected at startup, or a listed difference.

Every other name must behave as on Redis, which a probe or a profile has to show. To regenerate the reference's table
from `DIFFERENCES`, run `python -m tests.campaigns.parity.classes`.
"""

import re
from dataclasses import dataclass

from tests.campaigns.parity.names import expand
from tests.rigs.workers import ROOT

#: The settings of result backends, logging and message signing. The harness's transport never sees them.
INDEPENDENT_PREFIXES = tuple(
    expand(
        setting="arangodb_ azureblockblob_ cache_ cassandra_ cosmosdbsql_ couchbase_ database_ elasticsearch_ gcs_ "
        "mongodb_ redis_ s3_ security_ result_backend_ result_chord_ worker_log_ worker_task_log_ worker_redirect_"
    )
)
INDEPENDENT = expand(
    setting="""
        beat_cron_starting_deadline beat_max_loop_interval beat_remote_control_max_tick_age beat_schedule_filename
        beat_scheduler beat_sync_every enable_utc imports include timezone result_accept_content result_cache_max
        result_compression result_expires result_extended result_failure_expires result_serializer
        task_allow_error_cb_on_chord_header task_always_eager task_annotations task_default_rate_limit
        task_eager_propagates task_ignore_result task_remote_tracebacks task_repr_maxlevels task_soft_time_limit
        task_store_eager_result task_store_errors_even_if_ignored task_time_limit task_track_started
        worker_agent worker_autoscaler worker_consumer worker_disable_rate_limits worker_hijack_root_logger
        worker_lost_wait worker_max_memory_per_child worker_max_tasks_per_child worker_pool_putlocks
        worker_pool_start_method worker_proc_alive_timeout worker_state_db worker_timer worker_timer_precision""",
    worker="""
        detach statedb loglevel optimization time_limit soft_time_limit max_tasks_per_child pool_start_method
        max_memory_per_child include scheduler logfile pidfile uid gid umask executable""",
    option="add_to_parent result_cls route_name router task_type name message body",
    request="app connection_errors eventer logfile loglevel on_ack on_reject time_start tzlocal worker_pid",
)

#: For each name, the settings with which a worker refuses to start.
REJECTED = {
    "setting:result_exchange": {"result_backend": "rpc://", "result_exchange": "results"},
    "setting:result_exchange_type": {"result_backend": "rpc://", "result_exchange_type": "direct"},
    "setting:result_persistent": {"result_backend": "rpc://", "result_persistent": True},
    "setting:broker_read_url": {"broker_read_url": "redis://127.0.0.1:1"},
    "setting:broker_write_url": {"broker_write_url": "redis://127.0.0.1:1"},
    "setting:broker_failover_strategy": {"broker_url": "harness://;redis://127.0.0.1:1"},
    "redis:queue_order_strategy": {"broker_transport_options": {"queue_order_strategy": "priority"}},
}


@dataclass(frozen=True)
class Difference:
    """A row of the reference's table, and the names that it accounts for."""

    subject: str
    text: str
    names: frozenset[str] = frozenset()


DIFFERENCES = [
    Difference(
        "Exchanges",
        "A sender routes by the bindings in its own `task_queues` and those declared on its connection. Other queues "
        "get no copy, and if none matches, `publish()` raises `NoRoute`, except for a declared fanout exchange",
    ),
    Difference(
        "Order in a backlog",
        "A queue is not first in, first out. Its plain tasks keep their order within a priority and tenant, but take "
        "turns with its jobs, and the jobs of different tasks take turns too",
    ),
    Difference(
        "Queue names",
        "All services of one schema share them, whatever `global_keyprefix` says. If a service has ever had a worker "
        "for a queue, other services' workers [leave its rows there alone](../howto/several-apps.md)",
        expand(redis="global_keyprefix fanout_prefix", setting="broker_vhost"),
    ),
    Difference(
        "Remote control, events and `Broadcast` queues",
        "They stay within one service, and reach only the workers that are connected",
    ),
    Difference(
        "Priorities",
        "There are ten levels, in the order that the transport option `priority_order` chooses",
        expand(redis="priority_steps sep"),
    ),
    Difference(
        "Redelivery",
        "A message returns when its worker stops responding. `visibility_timeout` and Redis's other options for "
        "unacknowledged messages have no effect",
        expand(
            redis="visibility_timeout ack_emulation unacked_key unacked_index_key unacked_mutex_key "
            "unacked_mutex_expire unacked_restore_limit unacked_restore_interval unacked_restore_throttle"
        ),
    ),
    Difference(
        "Connection settings",
        "The harness's database settings apply. The broker's host, credentials, TLS and socket options have no effect",
        expand(
            setting="broker_host broker_port broker_user broker_password broker_login_method broker_use_ssl",
            redis="socket_connect_timeout socket_keepalive socket_keepalive_options max_connections "
            "health_check_interval retry_on_timeout client_name",
        ),
    ),
    Difference(
        "`celery purge`",
        "It deletes the due messages and jobs that have never been delivered, without dead letters. Scheduled tasks, "
        "retries and replays stay, and a warning counts them",
        expand(worker="purge"),
    ),
    Difference(
        "`celery inspect scheduled`",
        "It lists a plain task only from five seconds before its ETA, and so does `query_task`. Until then, use "
        "`harness inbox`",
        expand(control="scheduled dump_schedule", setting="worker_eta_task_limit"),
    ),
    Difference(
        "`revoke`",
        "It is also written to the waiting rows, so it outlasts the workers, except with `task_protocol = 1`",
    ),
    Difference(
        "`harness cancel`",
        "It cancels a plain task until a worker has received it. After that, use `celery control revoke` or "
        "`--terminate`",
    ),
    Difference(
        "`request.properties`",
        "It lacks `body_encoding`, and `delivery_tag` is a number.",
        expand(request="properties message request_dict"),
    ),
    Difference(
        "A frozen server",
        "A sender waits 10 seconds, or as long as the transport option `socket_timeout` says. It then resends, "
        "so a plain task can run twice",
        expand(redis="socket_timeout"),
    ),
    Difference(
        "An outage",
        "A running worker keeps its tasks and waits for PostgreSQL, whatever Celery's settings for a lost connection "
        "say",
        expand(
            setting="broker_connection_retry broker_connection_max_retries broker_channel_error_retry "
            "worker_cancel_long_running_tasks_on_connection_loss worker_enable_prefetch_count_reduction"
        ),
    ),
    Difference("Flower", "Its Broker page cannot read the queues. The console shows their depths"),
    Difference(
        "The gevent pool",
        "As with any query through psycopg2, a task's send blocks the other greenlets, also during an outage",
    ),
    Difference("Gossip", "It is off, so there are no elections", expand(worker="without_gossip", control="election")),
]

PAGE = ROOT / "docs" / "reference" / "celery.md"
_TABLE = re.compile(r"(?<=-->\n)\| Subject \| Behaviour \|\n.*?(?=<!-- /differences -->)", re.S)


def render_page() -> str:
    """Return the reference with a current table."""
    rows = "".join(f"| {each.subject} | {each.text} |\n" for each in DIFFERENCES)
    page, found = _TABLE.subn(lambda _: f"| Subject | Behaviour |\n|---|---|\n{rows}", PAGE.read_text(encoding="utf-8"))
    assert found == 1, "the page has no table markers"
    return page


if __name__ == "__main__":
    PAGE.write_text(render_page(), encoding="utf-8")
