# Alerts for Prometheus: name this file under rule_files. docs/monitoring.md says what they mean.
groups:
  - name: vela
    rules:
      - alert: VelaDown
        # The chart's ServiceMonitor makes the job vela-broker; some of Pulsar's boards need it to be broker.
        expr: up{job=~"broker|.*vela.*"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          description: The broker has not answered Prometheus for a minute. See whether it runs, and what it last logged.

      - alert: VelaAbsent
        # A pod that is gone is no target, so VelaDown does not see it.
        expr: absent(up{job=~"broker|.*vela.*"})
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Prometheus finds no broker
          description: All brokers are gone, or Prometheus does not discover them. See whether their pods exist and have a node.

      - alert: VelaRestarts
        expr: max by (job, instance) (resets(vela_core_turns_total[15m])) >= 3
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has started {{ $value }} times in 15 minutes"
          description: The broker keeps exiting. Its log has the cause, unless it was killed at its cgroup memory limit.

      - alert: VelaInvariantBroken
        expr: vela_invariant_broken_total > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has detected a broken internal invariant"
          description: >-
            This is a bug in Vela. The broker rejects the affected request, or stops the affected part of the log. Report what the
            log says after `broken invariant`. The alert ends when the broker is started again.

      - alert: VelaCoreStalled
        expr: vela_core_stalled == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Core {{ $labels.core }} of {{ $labels.instance }} is stalled"
          description: The clients of this core are not served. The log says what its thread does.

      - alert: VelaOperationStalled
        expr: vela_stalled_operations > 0
        labels:
          severity: critical
        annotations:
          summary: "A read, write, job or thread of {{ $labels.instance }} has made no progress for a minute"
          description: Run `vela why`. Check the disk or the bucket, and restart the broker if they work.

      - alert: VelaShardFailed
        expr: vela_shard_failed == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.instance }} rejects writes"
          description: Its topics refuse messages. The broker's log and /admin/v2/brokers/health say why, and what to do.

      - alert: VelaMetadataFailed
        expr: vela_metadata_failed == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "The metadata store of {{ $labels.instance }} rejects writes"
          description: Namespaces, policies and schemas cannot be changed, and publishes will stop. The log names the error.

      - alert: VelaDiskErrors
        expr: >-
          sum by (job, instance) (increase(vela_log_read_errors_total[15m])) > 0
          or sum by (job, instance) (increase(vela_metadata_errors_total{cause="io"}[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} had log read errors or metadata store errors"
          description: The broker tries again by itself. Check the device; the broker's log names the file and the error.

      - alert: VelaDamagedEntries
        expr: sum by (job, instance) (vela_damaged_blocks_total) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has found damaged entries in storage"
          description: >-
            A subscription stops at a damaged entry; the log names topic and position. Give it up with the call that
            `vela why` names, or run `vela check` and `vela repair`. The alert ends when the broker is restarted.

      - alert: VelaDiskFull
        expr: max by (job, instance) (vela_shard_disk_full) == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: Publishes are refused. Clear a backlog, lower a retention, delete a topic, or enlarge the volume.

      - alert: VelaDiskRoomLow
        expr: vela_disk_room_bytes < 0.1 * vela_disk_size_bytes
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of disk space left for messages"
          description: Less than a tenth of the volume is left before publishes are refused.

      - alert: VelaPublishesRefused
        expr: >-
          sum by (job, instance) (rate(vela_publish_errors_total[5m])) > 0
          or sum by (job, instance) (rate(vela_producers_refused_total[5m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} rejects {{ $value | humanize }} publishes or producers per second"
          description: Producers are told the cause, such as a full disk, which the log names too.

      - alert: VelaMemoryFull
        expr: >-
          max by (job, instance) (vela_memory_level) == 2
          or sum by (job, instance) (rate(vela_memory_refusals_total[5m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} rejects requests because its memory is full"
          description: Run `vela why --memory`. Delete what is unused, or give the broker more memory.

      - alert: VelaBufferMemoryShort
        expr: >-
          sum by (job, instance) (vela_buffer_memory_bytes{holder!="cache"})
          > on (job, instance) 0.85 * (vela_buffer_memory_budget_bytes > 0)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is short of buffer memory"
          description: Clients wait, and reads come from disk. Raise bufferMemory, or slow the producers down.

      - alert: VelaClientsHeldForMemory
        expr: vela_memory_held_connections > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} throttles {{ $value }} connections because memory is low"
          description: >-
            Producers send faster than the broker stores. Raise maxMessagePublishBufferSizeInMB, or see whether the disk is slow.

      - alert: VelaCertificateExpiresSoon
        # Shorten the time if your certificates are renewed later than 7 days before they expire.
        expr: (vela_tls_certificate_expiry_timestamp_seconds > 0) - time() >= 0 < 7 * 86400
        labels:
          severity: warning
        annotations:
          summary: "The TLS certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: Replace the files. If you have, see whether the log says that the broker cannot use them.

      - alert: VelaCertificateExpired
        expr: vela_tls_certificate_expiry_timestamp_seconds > 0 < time()
        labels:
          severity: critical
        annotations:
          summary: "The TLS certificate of {{ $labels.instance }} has expired"
          description: Clients refuse new connections. The log names the certificate of the chain; replace the files.

      - alert: VelaSettingsMistaken
        expr: vela_settings_findings > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is probably misconfigured"
          description: It has joined no cluster, its backup is off, or the brokers of its cluster disagree. `vela why` says which.

      - alert: VelaBackupBehind
        expr: vela_backup_lag_seconds > 3 * vela_backup_interval_seconds
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The backup of {{ $labels.instance }} is {{ $value | humanizeDuration }} behind"
          description: A single broker would lose that much with its volume, and offloads nothing. The bucket of a cluster grows. `vela why` gives the cause.

      - alert: VelaBucketDamaged
        expr: increase(vela_bucket_checksum_errors_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "The bucket of {{ $labels.instance }} has returned corrupt data"
          description: None reached a consumer. Run `vela check --storage-url` to see whether the backup is damaged.

      - alert: VelaBucketLosesObjects
        # A start finds losses before the first scrape, so a series that begins above 0 counts too.
        expr: >-
          increase(vela_bucket_lost_objects_total[2h]) > 0
          or (vela_bucket_lost_objects_total > 0 unless vela_bucket_lost_objects_total offset 2h)
        labels:
          severity: warning
        annotations:
          summary: "The bucket of {{ $labels.instance }} has lost objects"
          description: The log names them. Those with a copy are uploaded again. Find what deletes them, such as a lifecycle rule.

      - alert: VelaBucketObjectsMissing
        expr: vela_bucket_missing_objects > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} needs {{ $value }} objects that its bucket has lost"
          description: There is no copy, so some messages cannot be read. `vela why` names the command that helps.

      - alert: VelaClusterBrokersMissing
        # The chart puts its number of replicas on the right.
        expr: max by (job) (vela_cluster_brokers) < max by (job) (max_over_time(vela_cluster_brokers[1h]))
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Only {{ $value }} brokers of {{ $labels.job }} are left"
          description: The others carry their load. See why the missing brokers do not start.

      - alert: VelaClusterShardsUnavailable
        expr: vela_cluster_shards_without_owner > 0 or vela_cluster_shards_failing > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} sees {{ $value }} shards that no broker serves"
          description: Their topics are stopped. A takeover needs the metadata store and the bucket; `vela why` gives the cause.

      - alert: VelaClusterJournalFailing
        expr: vela_cluster_journal_failing == 1 or vela_cluster_journal_wait_seconds > 10
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot write its journal"
          description: Its producers get no receipts. Check the bucket; `vela why` has the error.

      # A failover is shorter, and a high rate is no fault.
      - alert: VelaJournalStoreAvoided
        expr: max without (reason) (vela_journal_store_avoided{reason!="rate"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} writes its journal to the bucket instead of journalUrl"
          description: Nothing is lost, but publishes take longer and cost more. `vela why` gives the cause.

      - alert: VelaJournalStoreFlapping
        expr: increase(vela_journal_store_switches_total[15m]) > 10
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} keeps switching its journal between journalUrl and the bucket"
          description: The database stalls, or the rate is near journalDatabaseMaxByteRate. The log has the causes.

      # Remove this alert if your service replicates the storage, and you have set journalDatabaseStorageReplicated.
      - alert: VelaJournalWithoutStandby
        expr: vela_journal_database_synchronous_standby == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The database of {{ $labels.instance }} has no synchronous standby"
          description: The journals stay in the slower bucket unless journalDatabaseStorageReplicated is set. Set synchronous_standby_names.

      - alert: VelaJournalTableGrowing
        expr: vela_journal_database_table_bytes > 2^30 and delta(vela_journal_database_table_bytes[10m]) > 2^24
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "The PostgreSQL journal table of {{ $labels.instance }} keeps growing"
          description: An open transaction, such as a dump, blocks vacuuming, or uploads to the bucket fail.

      - alert: VelaClusterUploadsFailing
        expr: vela_cluster_upload_failing == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot upload its journal as segments"
          description: Its memory fills, and then publishes wait. Check the bucket; `vela why` has the error.

      - alert: VelaClusterEtcdFailing
        expr: vela_cluster_etcd_failing == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot use the metadata store"
          description: It goes on serving its shards, but metadata cannot be changed and no dead broker is replaced.

      # A refused client is no stall, and a blocked subscription has an alert of its own.
      - alert: VelaClientsStopped
        expr: sum by (job, reason) (vela_findings{state="stopped", reason!~"unauthorized|refused-.*|subscription-unacked"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Clients have been blocked for 15 minutes: {{ $labels.reason }}"
          description: Run `vela why`, which names them and the remedy.

      - alert: VelaSubscriptionBlocked
        expr: max by (job, namespace, topic, subscription) (pulsar_subscription_blocked_on_unacked_messages) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.subscription }} of {{ $labels.topic }} is blocked by unacknowledged messages"
          description: It has too many unacknowledged messages. Run `vela why`, and see why its consumers do not acknowledge.

      # The lowest values are compared, so a backlog that is worked off in bursts raises nothing.
      - alert: VelaBacklogGrowing
        expr: >-
          max by (job, namespace, topic, subscription) (min_over_time(pulsar_subscription_back_log_no_delayed[15m]))
          > max by (job, namespace, topic, subscription) (min_over_time(pulsar_subscription_back_log_no_delayed[15m] offset 15m))
          > 1000
          or
          max by (job, namespace, topic, subscription) (min_over_time(pulsar_subscription_back_log_no_delayed[1h]))
          > (max by (job, namespace, topic, subscription) (min_over_time(pulsar_subscription_back_log_no_delayed[1h] offset 1h))
          > max by (job, namespace, topic, subscription) (min_over_time(pulsar_subscription_back_log_no_delayed[1h] offset 2h)))
          > 1000
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The backlog of {{ $labels.subscription }} on {{ $labels.topic }} keeps growing, and has {{ $value | humanize }} entries"
          description: Run `vela why`. If nothing blocks the subscription, its consumers are too few or too slow.

      # Raise the age if your transactions are meant to last longer, as Flink's do with rare checkpoints.
      - alert: VelaTransactionOpenLong
        expr: max by (job, instance) (vela_txn_oldest_active_seconds) > 900
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has a transaction that has been open for {{ $value | humanizeDuration }}"
          description: The consumers of its topics get nothing until it ends. `vela why` names it, and says how to abort it.

      - alert: VelaReplicationStopped
        expr: sum by (job, instance, remote_cluster) (pulsar_replication_disconnected_count) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot replicate {{ $value }} topics to {{ $labels.remote_cluster }}"
          description: Their backlog grows, and a failover would miss it. `vela why` has the cause, and names a refused entry.

      # Set the age to what a failover may lose.
      - alert: VelaReplicationBehind
        expr: max by (job, instance, remote_cluster) (pulsar_replication_delay_in_seconds) > 60
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.remote_cluster }} is {{ $value | humanizeDuration }} behind {{ $labels.instance }}"
          description: A failover would miss the messages of that time. Run `vela why` on both sides, and check the bandwidth.

      - alert: VelaReplicationUnconfirmed
        expr: max by (job) (vela_replication_unconfirmed_lists) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} namespaces or topics list replication clusters, but are not replicated"
          description: Their stored lists have no effect. `vela why` names them; set each again, with or without the other clusters.

      - alert: VelaProtocolErrors
        expr: sum by (job, instance) (rate(vela_protocol_errors_total[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} closes connections because of protocol errors"
          description: A program that is not a Pulsar client uses the binary port. The log names its address.
