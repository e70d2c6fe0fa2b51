# Prometheus alert rules for Leveret. docs/monitoring.md has the scrape configuration that they
# expect, and the section that each `runbook` annotation names.
groups:
  - name: leveret-nodes
    rules:
      - alert: LeveretNotScraped
        expr: absent(up{job=~".*leveret"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "No scrape job has a name that ends in leveret"
          runbook: docs/monitoring.md#node-down

      - alert: LeveretNodeDown
        expr: up{job=~".*leveret"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} does not answer scrapes"
          runbook: docs/monitoring.md#node-down

      - alert: LeveretNodeNotServing
        expr: leveret_node_serving == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} is running but does not serve clients"
          runbook: docs/monitoring.md#node-down

      - alert: LeveretNodeRestarting
        expr: changes(process_start_time_seconds{job=~".*leveret"}[30m]) >= 3
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} restarted at least three times in 30 minutes"
          runbook: docs/monitoring.md#node-down

      - alert: LeveretPeerUnreachable
        expr: max by (namespace, job) (rabbitmq_unreachable_cluster_peers_count{job=~".*leveret"}) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Some nodes of {{ $labels.job }} are not connected to each other"
          runbook: docs/monitoring.md#peer-unreachable

      - alert: LeveretNodeDrained
        expr: leveret_node_draining == 1
        for: 60m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} has been in maintenance mode for an hour"
          runbook: docs/monitoring.md#node-drained

      - alert: LeveretCertificateExpiring
        expr: leveret_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels:
          severity: warning
        annotations:
          summary: "A certificate of the {{ $labels.protocol }} listener of {{ $labels.instance }} expires within 14 days"
          runbook: docs/monitoring.md#certificate-expiring

      - alert: LeveretCertificateExpiryImminent
        expr: leveret_certificate_expiry_timestamp_seconds - time() < 86400
        labels:
          severity: critical
        annotations:
          summary: "A certificate of the {{ $labels.protocol }} listener of {{ $labels.instance }} has expired or expires within a day"
          runbook: docs/monitoring.md#certificate-expiring

  - name: leveret-resources
    rules:
      - alert: LeveretMemoryAlarm
        expr: rabbitmq_alarms_memory_used_watermark{job=~".*leveret"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Publishers are blocked because {{ $labels.instance }} is low on memory"
          runbook: docs/monitoring.md#memory

      - alert: LeveretMemoryHigh
        expr: rabbitmq_process_resident_memory_bytes{job=~".*leveret"} / rabbitmq_resident_memory_limit_bytes > 0.9
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} uses more than 90% of its memory limit"
          runbook: docs/monitoring.md#memory

      - alert: LeveretDiskAlarm
        expr: rabbitmq_alarms_free_disk_space_watermark{job=~".*leveret"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Publishers are blocked because the disk of {{ $labels.instance }} is full"
          runbook: docs/monitoring.md#disk-space

      # A node that has just started has too little history for a trend.
      - alert: LeveretDiskFilling
        expr: |
          predict_linear(rabbitmq_disk_space_available_bytes{job=~".*leveret"}[1h], 6 * 3600)
            < rabbitmq_disk_space_available_limit_bytes
          and rabbitmq_erlang_uptime_seconds > 3600
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within six hours at the current rate"
          runbook: docs/monitoring.md#disk-space

      - alert: LeveretFileDescriptorsLow
        expr: |
          rabbitmq_process_open_fds{job=~".*leveret"} / rabbitmq_process_max_fds >= 0.8
          or rabbitmq_process_open_tcp_sockets{job=~".*leveret"} / rabbitmq_process_max_tcp_sockets >= 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} uses at least 80% of its file descriptors or AMQP sockets"
          runbook: docs/monitoring.md#file-descriptors

      - alert: LeveretFileDescriptorsExhausted
        expr: |
          rabbitmq_process_open_fds{job=~".*leveret"} / rabbitmq_process_max_fds >= 0.98
          or rabbitmq_process_open_tcp_sockets{job=~".*leveret"} / rabbitmq_process_max_tcp_sockets >= 0.98
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} uses at least 98% of its file descriptors or AMQP sockets"
          runbook: docs/monitoring.md#file-descriptors

      - alert: LeveretQueueFillingNode
        expr: leveret_shortage_queue_bytes{state="filling"}
        labels:
          severity: warning
        annotations:
          summary: "Queue {{ $labels.queue }} in vhost {{ $labels.vhost }} is filling node {{ $labels.instance }}"
          runbook: docs/monitoring.md#backlogs-that-fill-a-node

      - alert: LeveretQueueBlocked
        expr: leveret_shortage_queue_bytes{state="blocked"}
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Publishers of queue {{ $labels.queue }} in vhost {{ $labels.vhost }} are blocked because it is filling node {{ $labels.instance }}"
          runbook: docs/monitoring.md#backlogs-that-fill-a-node

      # Fires at once, because a leak can use up the rest within minutes.
      - alert: LeveretCapacityLow
        expr: leveret_capacity_used_ratio >= 0.8
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} is running out of capacity for {{ $labels.resource }}, and {{ $labels.holder }} holds the most{{ with $labels.connection_name }}, as {{ . }}{{ end }}{{ with $labels.address }}, from {{ . }}{{ end }}"
          runbook: docs/monitoring.md#capacity

  - name: leveret-quorum-queues
    rules:
      - alert: LeveretQuorumQueueWithoutLeader
        expr: leveret_quorum_queues_without_leader > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Quorum queue members on {{ $labels.instance }} have no leader"
          runbook: docs/monitoring.md#quorum-queue-without-a-leader

      # Summed, so that a change of leader does not restart the wait.
      - alert: LeveretQuorumQueueBelowTarget
        expr: sum by (namespace, job) (leveret_reconciliation_queues_below_target) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "Quorum queues of {{ $labels.job }} have fewer members than their target size"
          runbook: docs/monitoring.md#reconciliation

      - alert: LeveretReconciliationFailing
        expr: sum by (namespace, job) (increase(leveret_reconciliation_failures_total[30m])) > 2
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Reconciliation steps of {{ $labels.job }} fail repeatedly"
          runbook: docs/monitoring.md#reconciliation

      - alert: LeveretReconciliationBlocked
        expr: |
          sum by (namespace, job, reason) (
            leveret_reconciliation_queues_blocked{reason=~"node_forgotten|no_majority|log_too_large|no_space"}
          ) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Reconciliation of {{ $labels.job }} needs an operator: {{ $labels.reason }}"
          runbook: docs/monitoring.md#reconciliation

  - name: leveret-journal-pairs
    rules:
      # The second operand keeps the journals whose nodes are all down.
      - alert: LeveretJournalNotServed
        expr: |
          max by (namespace, job, journal) (
            leveret_journal_active
            or 0 * last_over_time(leveret_journal_active[1h]) and on (namespace, job, instance) up == 0
          ) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Journal {{ $labels.journal }} has no active node, and its queues are unavailable"
          runbook: docs/monitoring.md#journal-not-served

      - alert: LeveretJournalPairNotInSync
        expr: |
          max by (namespace, job, journal) (
            leveret_journal_state{state=~"active_.*", state!="active_replicated"}
          )
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Journal {{ $labels.journal }} has no backup that is in sync"
          runbook: docs/monitoring.md#journal-pair-degraded

      - alert: LeveretJournalCopyBlocked
        expr: leveret_journal_blocked == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The copy of journal {{ $labels.journal }} on {{ $labels.instance }} is blocked"
          runbook: docs/monitoring.md#journal-not-served

      - alert: LeveretJournalBackupLagging
        expr: leveret_journal_backup_lag_seconds > 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The backup of journal {{ $labels.journal }} delays confirms by more than 500 ms"
          runbook: docs/monitoring.md#journal-pair-degraded

      # The sequence increases on every activation and on every loss of the backup.
      - alert: LeveretJournalPairUnstable
        expr: |
          max by (namespace, job, journal) (
            leveret_journal_coordinated_sequence - min_over_time(leveret_journal_coordinated_sequence[1h])
          ) >= 5
        labels:
          severity: warning
        annotations:
          summary: "Journal {{ $labels.journal }} changed its active node or lost its backup at least five times in an hour"
          runbook: docs/monitoring.md#journal-pair-degraded

  - name: leveret-journal
    rules:
      - alert: LeveretJournalDataLoss
        expr: leveret_journal_data_loss == 1
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} has lost journal data"
          runbook: docs/monitoring.md#journal-damage

      # The scrub at startup can find damage before the first scrape.
      - alert: LeveretJournalDamaged
        expr: |
          increase(leveret_journal_damaged_files_total[1h]) > 0
          or leveret_journal_damaged_files_total > 0 and rabbitmq_erlang_uptime_seconds < 3600
        labels:
          severity: warning
        annotations:
          summary: "The scrub found damaged journal files on {{ $labels.instance }}"
          runbook: docs/monitoring.md#journal-damage

      - alert: LeveretJournalStalled
        expr: leveret_journal_stalled == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Writes to the journal of {{ $labels.instance }} make no progress"
          runbook: docs/monitoring.md#slow-disk

      - alert: LeveretJournalSyncSlow
        expr: |
          rate(leveret_journal_sync_duration_seconds_sum[5m])
            / rate(leveret_journal_sync_duration_seconds_count[5m]) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Journal syncs on {{ $labels.instance }} take more than 100 ms on average"
          runbook: docs/monitoring.md#slow-disk

  - name: leveret-messages
    rules:
      - alert: LeveretMessagesUnreadable
        expr: increase(leveret_messages_discarded_total{reason="unreadable"}[1h]) > 0
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} discarded damaged messages that had no intact replica"
          runbook: docs/monitoring.md#journal-damage

      - alert: LeveretMessagesSetAside
        expr: max by (namespace, job, vhost) (leveret_set_aside_messages) > 0
        labels:
          severity: warning
        annotations:
          summary: "Messages were set aside in vhost {{ $labels.vhost }} of {{ $labels.job }}"
          runbook: docs/monitoring.md#discarded-messages

      - alert: LeveretSetAsideStoreFull
        expr: max by (namespace, job, vhost) (leveret_set_aside_nearly_full) > 0
        labels:
          severity: warning
        annotations:
          summary: "Little or no room to set messages aside in vhost {{ $labels.vhost }} of {{ $labels.job }}"
          runbook: docs/monitoring.md#discarded-messages

      - alert: LeveretDeliveryLimitDiscards
        expr: sum by (namespace, job) (increase(leveret_messages_discarded_total{reason="delivery_limit"}[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Queues of {{ $labels.job }} without a dead letter exchange dropped messages at their delivery limit"
          runbook: docs/monitoring.md#discarded-messages

      - alert: LeveretDeadLettersDiscarded
        expr: |
          sum by (namespace, job, reason) (
            increase(leveret_messages_discarded_total{reason=~"dead_letter_.*"}[1h])
          ) > 0
        labels:
          severity: warning
        annotations:
          summary: "Queues of {{ $labels.job }} dropped dead letters: {{ $labels.reason }}"
          runbook: docs/monitoring.md#discarded-messages

      # Publishing without subscribers can be normal, so a rate that is not new raises no alert.
      - alert: LeveretMessagesUnroutable
        expr: |
          sum by (namespace, job, reason) (
            rate(leveret_messages_discarded_total{reason=~"unroutable|delayed_unroutable"}[5m])
          ) > 0
          unless
          sum by (namespace, job, reason) (rate(leveret_messages_discarded_total[5m]))
            < 2 * sum by (namespace, job, reason) (rate(leveret_messages_discarded_total[1h] offset 1h))
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Messages in {{ $labels.job }} are dropped because they match no queue: {{ $labels.reason }}"
          runbook: docs/monitoring.md#discarded-messages

      - alert: LeveretConsumerStuck
        expr: leveret_queue_oldest_unacked_age_seconds{job=~".*leveret"} > 15 * 60
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A delivery from a queue on {{ $labels.instance }} has been unacknowledged for more than 15 minutes"
          runbook: docs/monitoring.md#backlog

      - alert: LeveretBacklogWithoutConsumers
        expr: |
          rabbitmq_detailed_queue_messages_ready{job=~".*leveret-queues", queue!~"amq.mqtt.retained|amq.set-aside|mqtt-subscription-.*"} >= 10
          and delta(rabbitmq_detailed_queue_messages_ready[10m]) > 0
          and rabbitmq_detailed_queue_consumers == 0
          unless on (vhost, queue) leveret_stream_next_offset
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Queue {{ $labels.queue }} in virtual host {{ $labels.vhost }} is growing and has no consumers"
          runbook: docs/monitoring.md#backlog

      - alert: LeveretBacklogGrowing
        expr: |
          rabbitmq_detailed_queue_messages_ready{job=~".*leveret-queues"} >= 10000
          and deriv(rabbitmq_detailed_queue_messages_ready[10m]) > 0
          and rabbitmq_detailed_queue_consumers > 0
          unless on (vhost, queue) leveret_stream_next_offset
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "Queue {{ $labels.queue }} in virtual host {{ $labels.vhost }} grows faster than it is consumed"
          runbook: docs/monitoring.md#backlog
