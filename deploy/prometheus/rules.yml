# Alerting rules for `celery -A yourapp harness metrics`. See docs/reference/metrics.md for the metrics, and
# docs/howto/runbook.md for handling dead letters.
groups:
  - name: harness
    rules:
      # A cancelled job is kept as a `revoked` dead letter, which needs no review. Nor does an error that a tracked task
      # lists in `throws`.
      - alert: HarnessDeadLetters
        expr: >-
          (sum by (service, consumer, reason) (harness_dead_letters{status="pending_review",reason!="revoked"})
          - sum by (service, consumer, reason) (harness_dead_letters_expected)
          or sum by (service, consumer, reason) (harness_dead_letters{status="pending_review",reason!="revoked"})) > 0
        annotations:
          summary: '{{ $value }} dead letters of {{ $labels.consumer }} need review: {{ $labels.reason }}.'
          action: 'celery -A yourapp harness dead-letters causes, then celery -A yourapp harness explain {{ $labels.reason }}'
      # For services that always have some dead letters: fires on a reason not seen in the last day.
      - alert: HarnessNewReason
        expr: >-
          (sum by (service, consumer, reason) (harness_dead_letters{status="pending_review",reason!="revoked"})
          - sum by (service, consumer, reason) (harness_dead_letters_expected)
          or sum by (service, consumer, reason) (harness_dead_letters{status="pending_review",reason!="revoked"})) > 0
          unless sum by (service, consumer, reason) (max_over_time(harness_dead_letters{status="pending_review",reason!="revoked"}[1d] offset 15m)) > 0
        annotations:
          summary: 'Jobs of {{ $labels.consumer }} are failing for a new reason: {{ $labels.reason }}.'
          action: 'celery -A yourapp harness explain {{ $labels.reason }}'
      - alert: HarnessDeadLetterTooOld
        expr: harness_dead_letters_oldest_age_seconds > 86400
        annotations:
          summary: 'A dead letter of {{ $labels.service }} has waited for a decision for {{ $value | humanizeDuration }}.'
          action: 'celery -A yourapp harness dead-letters list'
      - alert: HarnessDeadLettersSurfaced
        expr: harness_dead_letters_surfaced > 0
        annotations:
          summary: '{{ $value }} dead letters of {{ $labels.consumer }} are no longer replayed automatically.'
          action: 'Replay or discard them: celery -A yourapp harness dead-letters list'
      - alert: HarnessKeysBlocked
        expr: harness_blocked_keys > 0
        annotations:
          summary: '{{ $value }} ordering keys of {{ $labels.service }} are blocked by a dead letter.'
          action: 'celery -A yourapp harness inbox --blocked'
      - alert: HarnessJobsOverdue
        expr: sum by (service) (harness_inbox_jobs{state="overdue"}) > 0
        for: 5m
        annotations:
          summary: '{{ $value }} jobs of {{ $labels.service }} are due but have not been published.'
          action: 'celery -A yourapp harness inbox'
      - alert: HarnessJobTooOld
        expr: harness_inbox_oldest_age_seconds > 86400
        for: 5m
        annotations:
          summary: 'A job of {{ $labels.service }} has waited for {{ $value | humanizeDuration }}.'
          action: 'celery -A yourapp harness inbox'
      # The watch process finds these three, so they follow its thresholds and `harness_alert_severity = "off"`.
      - alert: HarnessJobHung
        expr: harness_stalled{kind="hung"} > 0
        annotations:
          summary: '{{ $value }} runs of {{ $labels.name }} have shown no progress for far longer than usual.'
          action: 'Find their IDs on the overview or in celery -A yourapp harness status'
      - alert: HarnessScheduleMissed
        expr: harness_stalled{kind="missed"} > 0
        annotations:
          summary: 'The periodic task {{ $labels.name }} of {{ $labels.service }} has not succeeded in time.'
          action: 'celery -A yourapp harness schedule'
      - alert: HarnessQueueUnattended
        expr: harness_stalled{kind="unattended"} > 0
        annotations:
          summary: 'The queue {{ $labels.name }} of {{ $labels.service }} has {{ $value }} messages and no worker.'
          action: 'Start a worker for it, then celery -A yourapp harness status'
      # A job that outlives the fence retention cannot be distinguished from a duplicate, so it becomes a dead letter.
      - alert: HarnessFencesTooShort
        expr: max by (service) (harness_inbox_oldest_age_seconds) > 0.8 * max by (service) (harness_fences_kept_seconds)
        annotations:
          summary: 'A job of {{ $labels.service }} has waited for {{ $value | humanizeDuration }}, close to the fence retention.'
          action: 'Raise harness_processed_ttl, then inspect the job: celery -A yourapp harness inbox'
      - alert: HarnessRelayGone
        expr: min by (service) (harness_heartbeat_age_seconds{role="relay"}) > 120
        annotations:
          summary: 'No relay of {{ $labels.service }} is running: retries, replays and enqueued jobs are not sent.'
          action: 'Start a worker, or celery -A yourapp harness relay'
      - alert: HarnessReceiverGone
        expr: min by (service, name) (harness_heartbeat_age_seconds{role="receiver"}) > 120
        annotations:
          summary: 'No receiver is ingesting the source {{ $labels.name }} of {{ $labels.service }}.'
          action: 'Start a worker, or celery -A yourapp harness receive'
      # Covers streams and broker dead-letter queues. Raise the threshold if a longer lag is normal.
      - alert: HarnessSourceWaits
        expr: harness_source_oldest_age_seconds > 900
        annotations:
          summary: 'A message for the source {{ $labels.source }} of {{ $labels.service }} has waited for {{ $value | humanizeDuration }}.'
          action: 'Check the receiver log, and that one is running: celery -A yourapp harness health'
      # Beat is optional, so one that never ran (+Inf) is ignored. Raise the threshold if you raise harness_replay_every.
      - alert: HarnessBeatGone
        expr: min by (service) (harness_heartbeat_age_seconds{role="beat"}) > 600 < +Inf
        annotations:
          summary: 'Beat of {{ $labels.service }} has stopped: scheduled tasks are not sent.'
          action: 'celery -A yourapp beat'
      - alert: HarnessAuditUnsealed
        expr: harness_audit_unsealed_age_seconds > 900
        annotations:
          summary: 'Rows of the audit log in schema {{ $labels.schema }} have been unsealed for {{ $value | humanizeDuration }}.'
          action: 'Start a worker, or celery -A yourapp harness watch'
      - alert: HarnessAuditBroken
        expr: harness_alerts_open{kind="audit"} > 0
        annotations:
          summary: 'The audit log of {{ $labels.service }} was changed: a row does not match its seal.'
          action: 'celery -A yourapp harness audit verify'
      - alert: HarnessAlertsUndelivered
        expr: harness_alerts_undelivered > 0
        for: 10m
        annotations:
          summary: '{{ $value }} alert notifications have not reached the channel {{ $labels.channel }} of {{ $labels.service }}.'
          action: 'celery -A yourapp harness alerts list'
      - alert: HarnessNotMeasured
        expr: harness_scrape_success == 0
        for: 5m
        annotations:
          summary: 'The metrics of {{ $labels.service }} lack {{ $labels.part }}: PostgreSQL or the broker is unavailable.'
          action: 'Check the log of the harness metrics process.'
      - alert: HarnessMetricsGone
        expr: absent(harness_scrape_success)
        for: 5m
        annotations:
          summary: 'No harness metrics are being scraped.'
          action: 'celery -A yourapp harness metrics --port 9808'
