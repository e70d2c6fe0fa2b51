# Unit tests of alerts.yml: promtool test rules alerts.test.yml
#
# Samples are one minute apart. Each test also has series that must not raise the alert.
rule_files: [alerts.yml]
tests:
  - name: LeveretNotScraped
    interval: 1m
    input_series:
      - series: up{job="leveret", instance="a"}
        values: 1x10 stale
      - series: up{job="other", instance="a"}
        values: 1x90
    alert_rule_test:
      - eval_time: 10m
        alertname: LeveretNotScraped
        exp_alerts: []
      - eval_time: 17m
        alertname: LeveretNotScraped
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "No scrape job has a name that ends in leveret"
              runbook: docs/monitoring.md#node-down

  - name: LeveretNodeDown
    interval: 1m
    input_series:
      - series: up{job="leveret", instance="a"}
        values: 0x90
      - series: up{job="leveret", instance="b"}
        values: 1x90
      - series: up{job="leveret-queues", instance="a"}
        values: 0x90
    alert_rule_test:
      - eval_time: 1m
        alertname: LeveretNodeDown
        exp_alerts: []
      - eval_time: 2m
        alertname: LeveretNodeDown
        exp_alerts:
          - exp_labels: {severity: critical, job: leveret, instance: a}
            exp_annotations:
              summary: "Node a does not answer scrapes"
              runbook: docs/monitoring.md#node-down

  - name: LeveretNodeNotServing
    interval: 1m
    input_series:
      - series: leveret_node_serving{job="leveret", instance="a"}
        values: 0x90
      - series: leveret_node_serving{job="leveret", instance="b"}
        values: 1x90
    alert_rule_test:
      - eval_time: 4m
        alertname: LeveretNodeNotServing
        exp_alerts: []
      - eval_time: 5m
        alertname: LeveretNodeNotServing
        exp_alerts:
          - exp_labels: {severity: critical, job: leveret, instance: a}
            exp_annotations:
              summary: "Node a is running but does not serve clients"
              runbook: docs/monitoring.md#node-down

  - name: LeveretNodeRestarting
    interval: 1m
    input_series:
      - series: process_start_time_seconds{job="leveret", instance="a"}
        values: 1 2 3 4
      - series: process_start_time_seconds{job="leveret", instance="b"}
        values: 1 2 2 2
    alert_rule_test:
      - eval_time: 2m
        alertname: LeveretNodeRestarting
        exp_alerts: []
      - eval_time: 3m
        alertname: LeveretNodeRestarting
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, instance: a}
            exp_annotations:
              summary: "Node a restarted at least three times in 30 minutes"
              runbook: docs/monitoring.md#node-down

  - name: LeveretPeerUnreachable
    interval: 1m
    input_series:
      - series: rabbitmq_unreachable_cluster_peers_count{job="leveret", instance="a"}
        values: 1x90
      - series: rabbitmq_unreachable_cluster_peers_count{job="leveret", instance="b"}
        values: 1x90
      - series: rabbitmq_unreachable_cluster_peers_count{job="other-leveret", instance="a"}
        values: 0x90
      - series: rabbitmq_unreachable_cluster_peers_count{job="rabbitmq", instance="a"}
        values: 1x90
    alert_rule_test:
      - eval_time: 1m
        alertname: LeveretPeerUnreachable
        exp_alerts: []
      - eval_time: 2m
        alertname: LeveretPeerUnreachable
        exp_alerts:
          - exp_labels: {severity: critical, job: leveret}
            exp_annotations:
              summary: "Some nodes of leveret are not connected to each other"
              runbook: docs/monitoring.md#peer-unreachable

  - name: LeveretNodeDrained
    interval: 1m
    input_series:
      - series: leveret_node_draining{job="leveret", instance="a"}
        values: 1x90
      - series: leveret_node_draining{job="leveret", instance="b"}
        values: 0x90
    alert_rule_test:
      - eval_time: 59m
        alertname: LeveretNodeDrained
        exp_alerts: []
      - eval_time: 60m
        alertname: LeveretNodeDrained
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, instance: a}
            exp_annotations:
              summary: "Node a has been in maintenance mode for an hour"
              runbook: docs/monitoring.md#node-drained

  - name: LeveretCertificateExpiring
    interval: 1m
    input_series:
      - series: leveret_certificate_expiry_timestamp_seconds{job="leveret", instance="a", protocol="amqp/ssl"}
        values: 1209690x90
      - series: leveret_certificate_expiry_timestamp_seconds{job="leveret", instance="b", protocol="amqp/ssl"}
        values: 9000000x90
    alert_rule_test:
      - eval_time: 1m
        alertname: LeveretCertificateExpiring
        exp_alerts: []
      - eval_time: 2m
        alertname: LeveretCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, instance: a, protocol: amqp/ssl}
            exp_annotations:
              summary: "A certificate of the amqp/ssl listener of a expires within 14 days"
              runbook: docs/monitoring.md#certificate-expiring

  - name: LeveretCertificateExpiryImminent
    interval: 1m
    input_series:
      - series: leveret_certificate_expiry_timestamp_seconds{job="leveret", instance="a", protocol="amqp/ssl"}
        values: 86490x90
      - series: leveret_certificate_expiry_timestamp_seconds{job="leveret", instance="b", protocol="amqp/ssl"}
        values: 9000000x90
    alert_rule_test:
      - eval_time: 1m
        alertname: LeveretCertificateExpiryImminent
        exp_alerts: []
      - eval_time: 2m
        alertname: LeveretCertificateExpiryImminent
        exp_alerts:
          - exp_labels: {severity: critical, job: leveret, instance: a, protocol: amqp/ssl}
            exp_annotations:
              summary: "A certificate of the amqp/ssl listener of a has expired or expires within a day"
              runbook: docs/monitoring.md#certificate-expiring

  - name: LeveretMemoryAlarm
    interval: 1m
    input_series:
      - series: rabbitmq_alarms_memory_used_watermark{job="leveret", instance="a"}
        values: 1x90
      - series: rabbitmq_alarms_memory_used_watermark{job="leveret", instance="b"}
        values: 0x90
    alert_rule_test:
      - eval_time: 0m
        alertname: LeveretMemoryAlarm
        exp_alerts: []
      - eval_time: 1m
        alertname: LeveretMemoryAlarm
        exp_alerts:
          - exp_labels: {severity: critical, job: leveret, instance: a}
            exp_annotations:
              summary: "Publishers are blocked because a is low on memory"
              runbook: docs/monitoring.md#memory

  - name: LeveretMemoryHigh
    interval: 1m
    input_series:
      - series: rabbitmq_process_resident_memory_bytes{job="leveret", instance="a"}
        values: 91x90
      - series: rabbitmq_resident_memory_limit_bytes{job="leveret", instance="a"}
        values: 100x90
      - series: rabbitmq_process_resident_memory_bytes{job="leveret", instance="b"}
        values: 89x90
      - series: rabbitmq_resident_memory_limit_bytes{job="leveret", instance="b"}
        values: 100x90
    alert_rule_test:
      - eval_time: 9m
        alertname: LeveretMemoryHigh
        exp_alerts: []
      - eval_time: 10m
        alertname: LeveretMemoryHigh
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, instance: a}
            exp_annotations:
              summary: "Node a uses more than 90% of its memory limit"
              runbook: docs/monitoring.md#memory

  - name: LeveretDiskAlarm
    interval: 1m
    input_series:
      - series: rabbitmq_alarms_free_disk_space_watermark{job="leveret", instance="a"}
        values: 1x90
      - series: rabbitmq_alarms_free_disk_space_watermark{job="leveret", instance="b"}
        values: 0x90
    alert_rule_test:
      - eval_time: 0m
        alertname: LeveretDiskAlarm
        exp_alerts: []
      - eval_time: 1m
        alertname: LeveretDiskAlarm
        exp_alerts:
          - exp_labels: {severity: critical, job: leveret, instance: a}
            exp_annotations:
              summary: "Publishers are blocked because the disk of a is full"
              runbook: docs/monitoring.md#disk-space

  - name: LeveretDiskFilling
    interval: 1m
    input_series:
      - series: rabbitmq_disk_space_available_bytes{job="leveret", instance="a"}
        values: 4000-10x90
      - series: rabbitmq_disk_space_available_limit_bytes{job="leveret", instance="a"}
        values: 500x90
      - series: rabbitmq_erlang_uptime_seconds{job="leveret", instance="a"}
        values: 0+60x90
      - series: rabbitmq_disk_space_available_bytes{job="leveret", instance="b"}
        values: 4000-1x90
      - series: rabbitmq_disk_space_available_limit_bytes{job="leveret", instance="b"}
        values: 500x90
      - series: rabbitmq_erlang_uptime_seconds{job="leveret", instance="b"}
        values: 0+60x90
    alert_rule_test:
      - eval_time: 60m
        alertname: LeveretDiskFilling
        exp_alerts: []
      - eval_time: 80m
        alertname: LeveretDiskFilling
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, instance: a}
            exp_annotations:
              summary: "The disk of a will be full within six hours at the current rate"
              runbook: docs/monitoring.md#disk-space

  - name: LeveretFileDescriptorsLow
    interval: 1m
    input_series:
      - series: rabbitmq_process_open_fds{job="leveret", instance="a"}
        values: 80x90
      - series: rabbitmq_process_max_fds{job="leveret", instance="a"}
        values: 100x90
      - series: rabbitmq_process_open_tcp_sockets{job="leveret", instance="a"}
        values: 1x90
      - series: rabbitmq_process_max_tcp_sockets{job="leveret", instance="a"}
        values: 100x90
      - series: rabbitmq_process_open_fds{job="leveret", instance="b"}
        values: 1x90
      - series: rabbitmq_process_max_fds{job="leveret", instance="b"}
        values: 100x90
      - series: rabbitmq_process_open_tcp_sockets{job="leveret", instance="b"}
        values: 80x90
      - series: rabbitmq_process_max_tcp_sockets{job="leveret", instance="b"}
        values: 100x90
      - series: rabbitmq_process_open_fds{job="leveret", instance="c"}
        values: 79x90
      - series: rabbitmq_process_max_fds{job="leveret", instance="c"}
        values: 100x90
      - series: rabbitmq_process_open_tcp_sockets{job="leveret", instance="c"}
        values: 79x90
      - series: rabbitmq_process_max_tcp_sockets{job="leveret", instance="c"}
        values: 100x90
    alert_rule_test:
      - eval_time: 4m
        alertname: LeveretFileDescriptorsLow
        exp_alerts: []
      - eval_time: 5m
        alertname: LeveretFileDescriptorsLow
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, instance: a}
            exp_annotations:
              summary: "Node a uses at least 80% of its file descriptors or AMQP sockets"
              runbook: docs/monitoring.md#file-descriptors
          - exp_labels: {severity: warning, job: leveret, instance: b}
            exp_annotations:
              summary: "Node b uses at least 80% of its file descriptors or AMQP sockets"
              runbook: docs/monitoring.md#file-descriptors

  - name: LeveretQueueFillingNode
    interval: 1m
    input_series:
      - series: leveret_shortage_queue_bytes{job="leveret", instance="a", vhost="/", queue="q", reason="disk_shortage", state="blocked"}
        values: 1000x3 stale
      - series: leveret_shortage_queue_bytes{job="leveret", instance="a", vhost="/", queue="q", reason="disk_shortage", state="filling"}
        values: _x4 1000x10
    alert_rule_test:
      - eval_time: 3m
        alertname: LeveretQueueFillingNode
        exp_alerts: []
      - eval_time: 4m
        alertname: LeveretQueueFillingNode
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, instance: a, vhost: /, queue: q, reason: disk_shortage, state: filling}
            exp_annotations:
              summary: "Queue q in vhost / is filling node a"
              runbook: docs/monitoring.md#backlogs-that-fill-a-node

  - name: LeveretQueueBlocked
    interval: 1m
    input_series:
      - series: leveret_shortage_queue_bytes{job="leveret", instance="a", vhost="/", queue="q", reason="disk_shortage", state="filling"}
        values: 1000x3 stale
      - series: leveret_shortage_queue_bytes{job="leveret", instance="a", vhost="/", queue="q", reason="disk_shortage", state="blocked"}
        values: _x4 1000x10
    alert_rule_test:
      - eval_time: 3m
        alertname: LeveretQueueBlocked
        exp_alerts: []
      - eval_time: 5m
        alertname: LeveretQueueBlocked
        exp_alerts:
          - exp_labels: {severity: critical, job: leveret, instance: a, vhost: /, queue: q, reason: disk_shortage, state: blocked}
            exp_annotations:
              summary: "Publishers of queue q in vhost / are blocked because it is filling node a"
              runbook: docs/monitoring.md#backlogs-that-fill-a-node

  - name: LeveretCapacityLow
    interval: 1m
    input_series:
      - series: leveret_capacity_used_ratio{job="leveret", instance="a", resource="connections"}
        values: 0.79x4
      - series: leveret_capacity_used_ratio{job="leveret", instance="a", resource="connections", holder="user 'app'", connection_name="billing", address="10.0.0.7"}
        values: _x5 0.8x10
      - series: leveret_capacity_used_ratio{job="leveret", instance="a", resource="queues"}
        values: 0.5x15
    alert_rule_test:
      - eval_time: 4m
        alertname: LeveretCapacityLow
        exp_alerts: []
      - eval_time: 6m
        alertname: LeveretCapacityLow
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, instance: a, resource: connections, holder: "user 'app'", connection_name: billing, address: 10.0.0.7}
            exp_annotations:
              summary: "Node a is running out of capacity for connections, and user 'app' holds the most, as billing, from 10.0.0.7"
              runbook: docs/monitoring.md#capacity

  - name: LeveretFileDescriptorsExhausted
    interval: 1m
    input_series:
      - series: rabbitmq_process_open_fds{job="leveret", instance="a"}
        values: 98x90
      - series: rabbitmq_process_max_fds{job="leveret", instance="a"}
        values: 100x90
      - series: rabbitmq_process_open_tcp_sockets{job="leveret", instance="a"}
        values: 1x90
      - series: rabbitmq_process_max_tcp_sockets{job="leveret", instance="a"}
        values: 100x90
      - series: rabbitmq_process_open_fds{job="leveret", instance="b"}
        values: 1x90
      - series: rabbitmq_process_max_fds{job="leveret", instance="b"}
        values: 100x90
      - series: rabbitmq_process_open_tcp_sockets{job="leveret", instance="b"}
        values: 98x90
      - series: rabbitmq_process_max_tcp_sockets{job="leveret", instance="b"}
        values: 100x90
      - series: rabbitmq_process_open_fds{job="leveret", instance="c"}
        values: 97x90
      - series: rabbitmq_process_max_fds{job="leveret", instance="c"}
        values: 100x90
      - series: rabbitmq_process_open_tcp_sockets{job="leveret", instance="c"}
        values: 97x90
      - series: rabbitmq_process_max_tcp_sockets{job="leveret", instance="c"}
        values: 100x90
    alert_rule_test:
      - eval_time: 0m
        alertname: LeveretFileDescriptorsExhausted
        exp_alerts: []
      - eval_time: 1m
        alertname: LeveretFileDescriptorsExhausted
        exp_alerts:
          - exp_labels: {severity: critical, job: leveret, instance: a}
            exp_annotations:
              summary: "Node a uses at least 98% of its file descriptors or AMQP sockets"
              runbook: docs/monitoring.md#file-descriptors
          - exp_labels: {severity: critical, job: leveret, instance: b}
            exp_annotations:
              summary: "Node b uses at least 98% of its file descriptors or AMQP sockets"
              runbook: docs/monitoring.md#file-descriptors

  - name: LeveretQuorumQueueWithoutLeader
    interval: 1m
    input_series:
      - series: leveret_quorum_queues_without_leader{job="leveret", instance="a"}
        values: 2x90
      - series: leveret_quorum_queues_without_leader{job="leveret", instance="b"}
        values: 2 0 0
    alert_rule_test:
      - eval_time: 0m
        alertname: LeveretQuorumQueueWithoutLeader
        exp_alerts: []
      - eval_time: 1m
        alertname: LeveretQuorumQueueWithoutLeader
        exp_alerts:
          - exp_labels: {severity: critical, job: leveret, instance: a}
            exp_annotations:
              summary: "Quorum queue members on a have no leader"
              runbook: docs/monitoring.md#quorum-queue-without-a-leader

  - name: LeveretQuorumQueueBelowTarget
    interval: 1m
    input_series:
      - series: leveret_reconciliation_queues_below_target{job="leveret", instance="a"}
        values: 1x15 0x20
      - series: leveret_reconciliation_queues_below_target{job="leveret", instance="b"}
        values: 0x15 1x20
      - series: leveret_reconciliation_queues_below_target{job="other-leveret", instance="a"}
        values: 0x90
    alert_rule_test:
      - eval_time: 29m
        alertname: LeveretQuorumQueueBelowTarget
        exp_alerts: []
      - eval_time: 30m
        alertname: LeveretQuorumQueueBelowTarget
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret}
            exp_annotations:
              summary: "Quorum queues of leveret have fewer members than their target size"
              runbook: docs/monitoring.md#reconciliation

  - name: LeveretReconciliationFailing
    interval: 1m
    input_series:
      - series: leveret_reconciliation_failures_total{job="leveret", instance="a", kind="add"}
        values: 1+1x20
      - series: leveret_reconciliation_failures_total{job="other-leveret", instance="a", kind="add"}
        values: 1 2x20
    alert_rule_test:
      - eval_time: 10m
        alertname: LeveretReconciliationFailing
        exp_alerts: []
      - eval_time: 15m
        alertname: LeveretReconciliationFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret}
            exp_annotations:
              summary: "Reconciliation steps of leveret fail repeatedly"
              runbook: docs/monitoring.md#reconciliation

  - name: LeveretReconciliationBlocked
    interval: 1m
    input_series:
      - series: leveret_reconciliation_queues_blocked{job="leveret", instance="a", reason="node_forgotten"}
        values: 1x90
      - series: leveret_reconciliation_queues_blocked{job="leveret", instance="a", reason="changing"}
        values: 1x90
    alert_rule_test:
      - eval_time: 14m
        alertname: LeveretReconciliationBlocked
        exp_alerts: []
      - eval_time: 15m
        alertname: LeveretReconciliationBlocked
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, reason: node_forgotten}
            exp_annotations:
              summary: "Reconciliation of leveret needs an operator: node_forgotten"
              runbook: docs/monitoring.md#reconciliation

  - name: LeveretJournalNotServed
    interval: 1m
    input_series:
      - series: up{job="leveret", instance="a"}
        values: 1 1 0x10
      - series: up{job="leveret", instance="b"}
        values: 1x90
      - series: leveret_journal_active{job="leveret", instance="a", journal="orders"}
        values: 1 1 stale
      - series: leveret_journal_active{job="leveret", instance="b", journal="orders"}
        values: 0x90
      - series: leveret_journal_active{job="leveret", instance="a", journal="unpaired"}
        values: 1 1 stale
      - series: leveret_journal_active{job="leveret", instance="a", journal="invoices"}
        values: 1 1 stale
      - series: leveret_journal_active{job="leveret", instance="b", journal="invoices"}
        values: 0 0 1x10
      - series: leveret_journal_active{job="leveret", instance="b", journal="deleted"}
        values: 1 1 stale
    alert_rule_test:
      - eval_time: 2m
        alertname: LeveretJournalNotServed
        exp_alerts: []
      - eval_time: 3m
        alertname: LeveretJournalNotServed
        exp_alerts:
          - exp_labels: {severity: critical, job: leveret, journal: orders}
            exp_annotations:
              summary: "Journal orders has no active node, and its queues are unavailable"
              runbook: docs/monitoring.md#journal-not-served
          - exp_labels: {severity: critical, job: leveret, journal: unpaired}
            exp_annotations:
              summary: "Journal unpaired has no active node, and its queues are unavailable"
              runbook: docs/monitoring.md#journal-not-served

  - name: LeveretJournalPairNotInSync
    interval: 1m
    input_series:
      - series: leveret_journal_state{job="leveret", instance="a", state="active_unreplicated", journal="orders"}
        values: 1x4 stale
      - series: leveret_journal_state{job="leveret", instance="a", state="active_syncing", journal="orders"}
        values: _x5 1x10
      - series: leveret_journal_state{job="leveret", instance="a", state="active_replicated", journal="invoices"}
        values: 1x90
      - series: leveret_journal_state{job="leveret", instance="a", state="unpaired", journal="unpaired"}
        values: 1x90
    alert_rule_test:
      - eval_time: 9m
        alertname: LeveretJournalPairNotInSync
        exp_alerts: []
      - eval_time: 10m
        alertname: LeveretJournalPairNotInSync
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, journal: orders}
            exp_annotations:
              summary: "Journal orders has no backup that is in sync"
              runbook: docs/monitoring.md#journal-pair-degraded

  - name: LeveretJournalCopyBlocked
    interval: 1m
    input_series:
      - series: leveret_journal_blocked{job="leveret", instance="a", journal="orders"}
        values: 1x90
      - series: leveret_journal_blocked{job="leveret", instance="b", journal="orders"}
        values: 0x90
    alert_rule_test:
      - eval_time: 4m
        alertname: LeveretJournalCopyBlocked
        exp_alerts: []
      - eval_time: 5m
        alertname: LeveretJournalCopyBlocked
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, instance: a, journal: orders}
            exp_annotations:
              summary: "The copy of journal orders on a is blocked"
              runbook: docs/monitoring.md#journal-not-served

  - name: LeveretJournalBackupLagging
    interval: 1m
    input_series:
      - series: leveret_journal_backup_lag_seconds{job="leveret", instance="a", journal="orders"}
        values: 0.6x90
      - series: leveret_journal_backup_lag_seconds{job="leveret", instance="a", journal="invoices"}
        values: 0.4x90
    alert_rule_test:
      - eval_time: 4m
        alertname: LeveretJournalBackupLagging
        exp_alerts: []
      - eval_time: 5m
        alertname: LeveretJournalBackupLagging
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, instance: a, journal: orders}
            exp_annotations:
              summary: "The backup of journal orders delays confirms by more than 500 ms"
              runbook: docs/monitoring.md#journal-pair-degraded

  - name: LeveretJournalPairUnstable
    interval: 1m
    input_series:
      - series: leveret_journal_coordinated_sequence{job="leveret", instance="a", journal="orders"}
        values: 1+1x5
      - series: leveret_journal_coordinated_sequence{job="leveret", instance="b", journal="orders"}
        values: 1+1x5
      - series: leveret_journal_coordinated_sequence{job="leveret", instance="a", journal="invoices"}
        values: 7 8 9 9 9 9
    alert_rule_test:
      - eval_time: 4m
        alertname: LeveretJournalPairUnstable
        exp_alerts: []
      - eval_time: 5m
        alertname: LeveretJournalPairUnstable
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, journal: orders}
            exp_annotations:
              summary: "Journal orders changed its active node or lost its backup at least five times in an hour"
              runbook: docs/monitoring.md#journal-pair-degraded

  - name: LeveretJournalDataLoss
    interval: 1m
    input_series:
      - series: leveret_journal_data_loss{job="leveret", instance="a"}
        values: 0 1
      - series: leveret_journal_data_loss{job="leveret", instance="b"}
        values: 0 0
    alert_rule_test:
      - eval_time: 0m
        alertname: LeveretJournalDataLoss
        exp_alerts: []
      - eval_time: 1m
        alertname: LeveretJournalDataLoss
        exp_alerts:
          - exp_labels: {severity: critical, job: leveret, instance: a}
            exp_annotations:
              summary: "Node a has lost journal data"
              runbook: docs/monitoring.md#journal-damage

  - name: LeveretJournalDamaged
    interval: 1m
    input_series:
      - series: leveret_journal_damaged_files_total{job="leveret", instance="a"}
        values: 0 0 1
      - series: rabbitmq_erlang_uptime_seconds{job="leveret", instance="a"}
        values: 9000+60x2
      - series: leveret_journal_damaged_files_total{job="leveret", instance="b"}
        values: _ _ 1
      - series: rabbitmq_erlang_uptime_seconds{job="leveret", instance="b"}
        values: _ _ 30
      - series: leveret_journal_damaged_files_total{job="leveret", instance="c"}
        values: 1 1 1
      - series: rabbitmq_erlang_uptime_seconds{job="leveret", instance="c"}
        values: 9000+60x2
    alert_rule_test:
      - eval_time: 1m
        alertname: LeveretJournalDamaged
        exp_alerts: []
      - eval_time: 2m
        alertname: LeveretJournalDamaged
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, instance: a}
            exp_annotations:
              summary: "The scrub found damaged journal files on a"
              runbook: docs/monitoring.md#journal-damage
          - exp_labels: {severity: warning, job: leveret, instance: b}
            exp_annotations:
              summary: "The scrub found damaged journal files on b"
              runbook: docs/monitoring.md#journal-damage

  - name: LeveretJournalStalled
    interval: 1m
    input_series:
      - series: leveret_journal_stalled{job="leveret", instance="a"}
        values: 1x90
      - series: leveret_journal_stalled{job="leveret", instance="b"}
        values: 0x90
    alert_rule_test:
      - eval_time: 0m
        alertname: LeveretJournalStalled
        exp_alerts: []
      - eval_time: 1m
        alertname: LeveretJournalStalled
        exp_alerts:
          - exp_labels: {severity: critical, job: leveret, instance: a}
            exp_annotations:
              summary: "Writes to the journal of a make no progress"
              runbook: docs/monitoring.md#slow-disk

  - name: LeveretJournalSyncSlow
    interval: 1m
    input_series:
      - series: leveret_journal_sync_duration_seconds_sum{job="leveret", instance="a"}
        values: 0+20x20
      - series: leveret_journal_sync_duration_seconds_count{job="leveret", instance="a"}
        values: 0+100x20
      - series: leveret_journal_sync_duration_seconds_sum{job="leveret", instance="b"}
        values: 0+5x20
      - series: leveret_journal_sync_duration_seconds_count{job="leveret", instance="b"}
        values: 0+100x20
      - series: leveret_journal_sync_duration_seconds_sum{job="leveret", instance="c"}
        values: 9x90
      - series: leveret_journal_sync_duration_seconds_count{job="leveret", instance="c"}
        values: 9x90
    alert_rule_test:
      - eval_time: 10m
        alertname: LeveretJournalSyncSlow
        exp_alerts: []
      - eval_time: 11m
        alertname: LeveretJournalSyncSlow
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, instance: a}
            exp_annotations:
              summary: "Journal syncs on a take more than 100 ms on average"
              runbook: docs/monitoring.md#slow-disk

  - name: LeveretMessagesUnreadable
    interval: 1m
    input_series:
      - series: leveret_messages_discarded_total{job="leveret", instance="a", reason="unreadable"}
        values: 0 0 1
      - series: leveret_messages_discarded_total{job="leveret", instance="a", reason="expired"}
        values: 0 5 9
    alert_rule_test:
      - eval_time: 1m
        alertname: LeveretMessagesUnreadable
        exp_alerts: []
      - eval_time: 2m
        alertname: LeveretMessagesUnreadable
        exp_alerts:
          - exp_labels: {severity: critical, job: leveret, instance: a, reason: unreadable}
            exp_annotations:
              summary: "Node a discarded damaged messages that had no intact replica"
              runbook: docs/monitoring.md#journal-damage

  - name: LeveretMessagesSetAside
    interval: 1m
    input_series:
      - series: leveret_set_aside_messages{job="leveret", instance="a", vhost="shop"}
        values: 0x5 1x5 0x5
    alert_rule_test:
      - eval_time: 7m
        alertname: LeveretMessagesSetAside
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, vhost: shop}
            exp_annotations:
              summary: "Messages were set aside in vhost shop of leveret"
              runbook: docs/monitoring.md#discarded-messages
      - eval_time: 14m
        alertname: LeveretMessagesSetAside
        exp_alerts: []

  - name: LeveretSetAsideStoreFull
    interval: 1m
    input_series:
      - series: leveret_set_aside_nearly_full{job="leveret", instance="a", vhost="shop"}
        values: 0x5 1x5 0x5
    alert_rule_test:
      - eval_time: 7m
        alertname: LeveretSetAsideStoreFull
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, vhost: shop}
            exp_annotations:
              summary: "Little or no room to set messages aside in vhost shop of leveret"
              runbook: docs/monitoring.md#discarded-messages
      - eval_time: 14m
        alertname: LeveretSetAsideStoreFull
        exp_alerts: []

  - name: LeveretDeliveryLimitDiscards
    interval: 1m
    input_series:
      - series: leveret_messages_discarded_total{job="leveret", instance="a", reason="delivery_limit"}
        values: 0x5 1x90
      - series: leveret_messages_discarded_total{job="leveret", instance="a", reason="maxlen"}
        values: 0+1x90
    alert_rule_test:
      - eval_time: 6m
        alertname: LeveretDeliveryLimitDiscards
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret}
            exp_annotations:
              summary: "Queues of leveret without a dead letter exchange dropped messages at their delivery limit"
              runbook: docs/monitoring.md#discarded-messages
      - eval_time: 70m
        alertname: LeveretDeliveryLimitDiscards
        exp_alerts: []

  - name: LeveretDeadLettersDiscarded
    interval: 1m
    input_series:
      - series: leveret_messages_discarded_total{job="leveret", instance="a", reason="dead_letter_unroutable"}
        values: 0x5 1x90
      - series: leveret_messages_discarded_total{job="leveret", instance="a", reason="expired"}
        values: 0+1x90
    alert_rule_test:
      - eval_time: 6m
        alertname: LeveretDeadLettersDiscarded
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, reason: dead_letter_unroutable}
            exp_annotations:
              summary: "Queues of leveret dropped dead letters: dead_letter_unroutable"
              runbook: docs/monitoring.md#discarded-messages
      - eval_time: 70m
        alertname: LeveretDeadLettersDiscarded
        exp_alerts: []

  - name: LeveretMessagesUnroutable
    interval: 1m
    input_series:
      - series: leveret_messages_discarded_total{job="leveret", instance="a", reason="unroutable"}
        values: 0+1x130
      - series: leveret_messages_discarded_total{job="leveret", instance="a", reason="delayed_unroutable"}
        values: 0 1x20
      - series: leveret_messages_discarded_total{job="leveret", instance="a", reason="expired"}
        values: 0+1x20
    alert_rule_test:
      - eval_time: 15m
        alertname: LeveretMessagesUnroutable
        exp_alerts: []
      - eval_time: 16m
        alertname: LeveretMessagesUnroutable
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, reason: unroutable}
            exp_annotations:
              summary: "Messages in leveret are dropped because they match no queue: unroutable"
              runbook: docs/monitoring.md#discarded-messages
      - eval_time: 120m
        alertname: LeveretMessagesUnroutable
        exp_alerts: []

  - name: LeveretConsumerStuck
    interval: 1m
    input_series:
      - series: leveret_queue_oldest_unacked_age_seconds{job="leveret", instance="a"}
        values: 901+60x10
      - series: leveret_queue_oldest_unacked_age_seconds{job="leveret", instance="b"}
        values: 800x90
    alert_rule_test:
      - eval_time: 4m
        alertname: LeveretConsumerStuck
        exp_alerts: []
      - eval_time: 5m
        alertname: LeveretConsumerStuck
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret, instance: a}
            exp_annotations:
              summary: "A delivery from a queue on a has been unacknowledged for more than 15 minutes"
              runbook: docs/monitoring.md#backlog

  - name: LeveretBacklogWithoutConsumers
    interval: 1m
    input_series:
      - series: rabbitmq_detailed_queue_messages_ready{job="leveret-queues", instance="a", vhost="/", queue="stream"}
        values: 10+1x40
      - series: rabbitmq_detailed_queue_consumers{job="leveret-queues", instance="a", vhost="/", queue="stream"}
        values: 0x90
      - series: leveret_stream_next_offset{job="leveret-queues", instance="a", vhost="/", queue="stream"}
        values: 10+1x40
      - series: rabbitmq_detailed_queue_messages_ready{job="leveret-queues", instance="a", vhost="/", queue="orders"}
        values: 10+1x40
      - series: rabbitmq_detailed_queue_consumers{job="leveret-queues", instance="a", vhost="/", queue="orders"}
        values: 0x90
      - series: rabbitmq_detailed_queue_messages_ready{job="leveret-queues", instance="a", vhost="/", queue="consumed"}
        values: 10+1x40
      - series: rabbitmq_detailed_queue_consumers{job="leveret-queues", instance="a", vhost="/", queue="consumed"}
        values: 1x90
      - series: rabbitmq_detailed_queue_messages_ready{job="leveret-queues", instance="a", vhost="/", queue="parked"}
        values: 500x90
      - series: rabbitmq_detailed_queue_consumers{job="leveret-queues", instance="a", vhost="/", queue="parked"}
        values: 0x90
      - series: rabbitmq_detailed_queue_messages_ready{job="leveret-queues", instance="a", vhost="/", queue="mqtt-subscription-dqos1"}
        values: 10+1x40
      - series: rabbitmq_detailed_queue_consumers{job="leveret-queues", instance="a", vhost="/", queue="mqtt-subscription-dqos1"}
        values: 0x90
    alert_rule_test:
      - eval_time: 15m
        alertname: LeveretBacklogWithoutConsumers
        exp_alerts: []
      - eval_time: 16m
        alertname: LeveretBacklogWithoutConsumers
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret-queues, instance: a, vhost: /, queue: orders}
            exp_annotations:
              summary: "Queue orders in virtual host / is growing and has no consumers"
              runbook: docs/monitoring.md#backlog

  - name: LeveretBacklogGrowing
    interval: 1m
    input_series:
      - series: rabbitmq_detailed_queue_messages_ready{job="leveret-queues", instance="a", vhost="/", queue="stream"}
        values: 10000+100x40
      - series: rabbitmq_detailed_queue_consumers{job="leveret-queues", instance="a", vhost="/", queue="stream"}
        values: 1x90
      - series: leveret_stream_next_offset{job="leveret-queues", instance="a", vhost="/", queue="stream"}
        values: 10000+100x40
      - series: rabbitmq_detailed_queue_messages_ready{job="leveret-queues", instance="a", vhost="/", queue="orders"}
        values: 10000+100x40
      - series: rabbitmq_detailed_queue_consumers{job="leveret-queues", instance="a", vhost="/", queue="orders"}
        values: 1x90
      - series: rabbitmq_detailed_queue_messages_ready{job="leveret-queues", instance="a", vhost="/", queue="draining"}
        values: 90000-100x40
      - series: rabbitmq_detailed_queue_consumers{job="leveret-queues", instance="a", vhost="/", queue="draining"}
        values: 1x90
      - series: rabbitmq_detailed_queue_messages_ready{job="leveret-queues", instance="a", vhost="/", queue="short"}
        values: 10+1x40
      - series: rabbitmq_detailed_queue_consumers{job="leveret-queues", instance="a", vhost="/", queue="short"}
        values: 1x90
    alert_rule_test:
      - eval_time: 30m
        alertname: LeveretBacklogGrowing
        exp_alerts: []
      - eval_time: 31m
        alertname: LeveretBacklogGrowing
        exp_alerts:
          - exp_labels: {severity: warning, job: leveret-queues, instance: a, vhost: /, queue: orders}
            exp_annotations:
              summary: "Queue orders in virtual host / grows faster than it is consumed"
              runbook: docs/monitoring.md#backlog
