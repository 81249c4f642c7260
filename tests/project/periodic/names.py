"""The name of every transaction in the package, by what causes it."""

#: Repeated on a timer, whether or not there is work. A pass in `passes.py` must run each.
PERIODIC = """
    activity alerts alerts_health alerts_peek audit beat_heartbeat bulk claim_maintenance election expire_messages
    expired_runs feed_heartbeat find_senders follow_senders forgotten_alerts health heartbeat history lease
    lease_messages measure_queues mend_order metrics once_database outbox pauses ping prune prune_bulk prune_causes
    prune_heartbeats prune_history prune_limits prune_order prune_plan prune_statuses read_broadcasts reap_leases
    received renew_leases renew_rows renew_runs replay_sweep review_lines seal search_lanes survey trends trends_peek
    watch_schedule
"""
#: For one job, message or notification, or for a batch of those that a periodic query has found.
FOR_AN_ITEM = """
    acknowledge acquire alerted alerts_lease alerts_sent attachments broadcast callback_failed checkpoint claim conflict
    count_lost_run done duplicate end_orphan eta fence_busy find_checkpoint find_consumers find_unmerged forget_sent
    hold_limit hold_task is_replay join_line late_result late_return line_up lock lock_busy merge_unique pace paused
    probe progress read_dead_letter read_leases read_merged read_waiting reap_run receive receive_known record_run
    redelivery refund_limits register_unique rejection release release_leases rename rerun reserve_limits
    resolve_acknowledgement screen_unique second_connection send settle supersede surface take_over
    callbacks_done callbacks_skipped read_fence read_late_result settle_result
    forget_batch hashed_fence head_start undo_start unique_turn unsent_step verdict wait_for_sender yield_fence
"""
#: For a call of the application or an operator, or when a process starts or stops.
ON_REQUEST = """
    cancel check_transport check_unserved cli console count_causes end_feed erase measure_queue pause purge
    record_bulk replay_order resume revoke run_scheduled schedule status stop terminate
"""
#: The periodic statements that are left out of the comparison, by a part of their text.
EXEMPT = {
    "WITH RECURSIVE walk": """The search for lanes in a backlog passes over the index pages of lanes in which nothing is
        due. It runs only when more rows are due than the index has pages, so what is due bounds its cost.""",
    "SELECT ctid FROM core.unique_jobs u": """Pruning checks that each unfinished unique job still has its inbox row.
        Whatever deletes that row without running the job leaves no mark on the key, so no index can find it.""",
    "SELECT ctid FROM core.limit_keys k": """Pruning reads the keys of limits that are in use, along with the idle ones
        that it deletes. Each start changes a key's times, so an index on them would prevent HOT updates.""",
}
#: The transactions that grow with their work, as they must. `stored.py` gives them the same work at both sizes.
GROW_WITH_THEIR_WORK = {
    "review_lines": """It reads the whole line of a limit that has room, or of a rate while the service has a pause. Any
        waiter may be paused or belong to another queue, and would be left waiting. The relay rests accordingly.""",
    "replay_sweep": """It reads each dead letter that `can_replay` may still accept, since only that function can tell.
        It leaves a dead letter to an operator after `max_age`.""",
    "prune_plan": """It reads the fences of `once()` that are older than the shortest retention. Only their task's other
        rows tell whether a dead letter or a retry still needs them.""",
}
