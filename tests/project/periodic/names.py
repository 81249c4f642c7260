"""The name of every transaction in the package, by what causes it."""

#: Repeated on a timer, whether or not there is work. A pass in `passes.py` must run each.
PERIODIC = """
    activity alerts alerts_health alerts_peek audit beat_heartbeat bulk claim_maintenance election expire_messages
    expired_runs feed_heartbeat find_senders forgotten_alerts health heartbeat history lease lease_messages
    measure_queues mend_order metrics once_database outbox pauses ping prune prune_bulk prune_causes prune_heartbeats
    prune_history prune_limits prune_order prune_plan prune_statuses read_broadcasts reap_leases received renew_leases
    renew_rows renew_runs replay_sweep review_lines seal search_lanes trends trends_peek watch_schedule
"""
#: For one job, message or notification, or for a batch of those that a periodic query has found.
FOR_AN_ITEM = """
    acknowledge acquire alerted alerts_lease alerts_sent attachments broadcast callback_failed checkpoint claim conflict
    count_lost_run done duplicate eta fence_busy find_checkpoint find_consumers find_unmerged forget_sent hold_limit
    hold_task is_replay join_line late_result late_return line_up lock lock_busy merge_unique pace paused probe progress
    read_dead_letter read_leases read_merged read_waiting reap_run receive receive_known record_run redelivery
    refund_limits register_unique rejection release release_leases rename rerun reserve_limits resolve_acknowledgement
    screen_unique second_connection send settle supersede surface take_over task_profiles undo_start unique_finished
    unique_turn unsent_step verdict yield_fence
"""
#: For a call of the application or an operator, or when a process starts or stops.
ON_REQUEST = """
    cancel check_transport check_unserved cli console count_causes end_feed erase forget_batch measure_queue pause purge
    record_bulk resume revoke run_scheduled schedule status stop terminate
"""
#: The periodic transactions that still read a whole table or all of its live rows.
FULL_READS = {
    "search_lanes": "passes over the index entries of lanes in which nothing is due, and rests accordingly",
    "prune_plan": "walks the fences of once() by task, since only the task's other rows tell whether it has ended",
    "once_database": "the same walk, in each of `once_databases`",
    "prune_limits": "checks that each unique key still has a job, and whether each limit's key is idle",
}
