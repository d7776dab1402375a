# What each alert does:   promtool test rules deploy/monitoring/alerts-test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 30s
tests:
  - name: a healthy broker that was started again once raises nothing
    interval: 30s
    input_series:
      - &up {series: 'up{job="vela", instance="a"}', values: "1x240"}
      - {series: 'vela_core_turns_total{job="vela", instance="a", core="0"}', values: "0+9x30 0+9x30"}
      - {series: 'vela_core_stalled{job="vela", instance="a", core="0"}', values: "0x60"}
      - {series: 'vela_stalled_operations{job="vela", instance="a"}', values: "0x60"}
      - {series: 'vela_invariant_broken_total{job="vela", instance="a"}', values: "0x60"}
      - {series: 'vela_publish_errors_total{job="vela", instance="a", core="0"}', values: "7x60"}
      - {series: 'vela_protocol_errors_total{job="vela", instance="a", core="0"}', values: "7x60"}
      - {series: 'vela_shard_failed{job="vela", instance="a", shard="0"}', values: "0x60"}
      - {series: 'vela_shard_disk_full{job="vela", instance="a", shard="0"}', values: "0x60"}
      - {series: 'vela_metadata_failed{job="vela", instance="a"}', values: "0x60"}
      - {series: 'vela_damaged_blocks_total{job="vela", instance="a", core="0"}', values: "0x60"}
      - {series: 'vela_log_read_errors_total{job="vela", instance="a", core="0"}', values: "7x60"}
      - {series: 'vela_producers_refused_total{job="vela", instance="a", core="0"}', values: "7x60"}
      - {series: 'vela_disk_room_bytes{job="vela", instance="a"}', values: "11x60"}
      - {series: 'vela_disk_size_bytes{job="vela", instance="a"}', values: "100x60"}
      - {series: 'vela_memory_held_connections{job="vela", instance="a"}', values: "0 4 0x58"}
      - {series: 'vela_buffer_memory_bytes{job="vela", instance="a", holder="cache"}', values: "95x60"}
      - {series: 'vela_buffer_memory_bytes{job="vela", instance="a", holder="inbound"}', values: "5x60"}
      - {series: 'vela_buffer_memory_budget_bytes{job="vela", instance="a"}', values: "100x60"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 20m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 29m, exp_samples: []}

  - name: a certificate raises a warning a week before it expires, and a critical alert after that
    interval: 30s
    input_series:
      - *up
      - {series: 'vela_tls_certificate_expiry_timestamp_seconds{instance="without TLS"}', values: "0x60"}
      - {series: 'vela_tls_certificate_expiry_timestamp_seconds{instance="expired"}', values: "300x60"}
      - {series: 'vela_tls_certificate_expiry_timestamp_seconds{instance="six days"}', values: "518400x60"}
      - {series: 'vela_tls_certificate_expiry_timestamp_seconds{instance="eight days"}', values: "691200x60"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="VelaCertificateExpiresSoon", instance="six days"}', value: 1}
          - {labels: '{alertname="VelaCertificateExpired", instance="expired"}', value: 1}

  - name: a backup that is behind, and a bucket with wrong bytes, are reported
    interval: 30s
    input_series:
      - *up
      - {series: 'vela_backup_interval_seconds{job="vela", instance="a"}', values: "10x20"}
      - {series: 'vela_backup_lag_seconds{job="vela", instance="a"}', values: "0+30x20"}
      - {series: 'vela_backup_interval_seconds{job="vela", instance="b"}', values: "60x20"}
      - {series: 'vela_backup_lag_seconds{job="vela", instance="b"}', values: "70x20"}
      - {series: 'vela_bucket_checksum_errors_total{job="vela", instance="b"}', values: "0 0 1x18"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="VelaBackupBehind", instance="a"}', value: 1}
          - {labels: '{alertname="VelaBucketDamaged", instance="b"}', value: 1}

  - name: lost objects are reported for a while, and for as long as they are missing
    interval: 5m
    input_series:
      - *up
      - {series: 'vela_bucket_lost_objects_total{job="vela", instance="long ago"}', values: "0 1x40"}
      - {series: 'vela_bucket_lost_objects_total{job="vela", instance="replaced"}', values: "0x30 1x10"}
      - {series: 'vela_bucket_missing_objects{job="vela", instance="replaced"}', values: "0x40"}
      - {series: 'vela_bucket_lost_objects_total{job="vela", instance="at the start"}', values: "_x30 1x10"}
      - {series: 'vela_bucket_lost_objects_total{job="vela", instance="no copy"}', values: "0 2x40"}
      - {series: 'vela_bucket_missing_objects{job="vela", instance="no copy"}', values: "0 2x40"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3h
        exp_samples:
          - {labels: '{alertname="VelaBucketLosesObjects", instance="replaced"}', value: 1}
          - {labels: '{alertname="VelaBucketLosesObjects", instance="at the start"}', value: 1}
          - {labels: '{alertname="VelaBucketObjectsMissing", instance="no copy"}', value: 1}

  - name: storage that fails, fills up or is damaged is reported
    interval: 30s
    input_series:
      - *up
      - {series: 'vela_shard_failed{job="vela", instance="a", shard="0"}', values: "1x60"}
      - {series: 'vela_shard_disk_full{job="vela", instance="a", shard="0"}', values: "1x60"}
      - {series: 'vela_metadata_failed{job="vela", instance="a"}', values: "1x60"}
      - {series: 'vela_metadata_errors_total{job="vela", instance="a", cause="io"}', values: "0 0 1x58"}
      - {series: 'vela_damaged_blocks_total{job="vela", instance="a", core="0"}', values: "1x60"}
      - {series: 'vela_publish_errors_total{job="vela", instance="a", core="0"}', values: "0x60"}
      - {series: 'vela_producers_refused_total{job="vela", instance="a", core="0"}', values: "0+3x60"}
      - {series: 'vela_disk_room_bytes{job="vela", instance="a"}', values: "9x60"}
      - {series: 'vela_disk_size_bytes{job="vela", instance="a"}', values: "100x60"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="VelaShardFailed"}', value: 1}
          - {labels: '{alertname="VelaMetadataFailed"}', value: 1}
          - {labels: '{alertname="VelaDiskErrors"}', value: 1}
          - {labels: '{alertname="VelaDamagedEntries"}', value: 1}
          - {labels: '{alertname="VelaDiskFull"}', value: 1}
          - {labels: '{alertname="VelaDiskRoomLow"}', value: 1}
          - {labels: '{alertname="VelaPublishesRefused"}', value: 1}

  - name: everything that can be wrong with a broker is said
    interval: 30s
    input_series:
      - {series: 'up{job="broker", instance="b"}', values: "0x60"}
      - {series: 'up{job="vela-broker", instance="a"}', values: "0x60"}
      - {series: 'vela_core_turns_total{job="vela", instance="a", core="0"}', values: "9 9 9 1 9 9 9 1 9 9 9 1 9x48"}
      - {series: 'vela_core_stalled{job="vela", instance="a", core="0"}', values: "1x60"}
      - {series: 'vela_stalled_operations{job="vela", instance="a"}', values: "1x60"}
      - {series: 'vela_invariant_broken_total{job="vela", instance="a"}', values: "1x60"}
      - {series: 'vela_publish_errors_total{job="vela", instance="a", core="0"}', values: "0+30x60"}
      - {series: 'vela_protocol_errors_total{job="vela", instance="a", core="0"}', values: "0+30x60"}
      - {series: 'vela_memory_held_connections{job="vela", instance="a"}', values: "4x60"}
      - {series: 'vela_memory_level{job="vela", instance="a"}', values: "2x60"}
      - {series: 'vela_memory_level{job="vela", instance="b"}', values: "1x60"}
      - {series: 'vela_memory_refusals_total{job="vela", instance="c", kind="topics"}', values: "0+1x60"}
      - {series: 'vela_buffer_memory_bytes{job="vela", instance="a", holder="cache"}', values: "0x60"}
      - {series: 'vela_buffer_memory_bytes{job="vela", instance="a", holder="inbound"}', values: "86x60"}
      - {series: 'vela_buffer_memory_budget_bytes{job="vela", instance="a"}', values: "100x60"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="VelaDown"}', value: 2}
          - {labels: '{alertname="VelaRestarts"}', value: 1}
          - {labels: '{alertname="VelaInvariantBroken"}', value: 1}
          - {labels: '{alertname="VelaCoreStalled"}', value: 1}
          - {labels: '{alertname="VelaOperationStalled"}', value: 1}
          - {labels: '{alertname="VelaPublishesRefused"}', value: 1}
          - {labels: '{alertname="VelaMemoryFull"}', value: 2}
          - {labels: '{alertname="VelaBufferMemoryShort"}', value: 1}
          - {labels: '{alertname="VelaClientsHeldForMemory"}', value: 1}
          - {labels: '{alertname="VelaProtocolErrors"}', value: 1}

  - name: what lasts in a cluster is reported, and a quick take-over is not
    interval: 30s
    input_series:
      - *up
      - {series: 'vela_cluster_shards_without_owner{job="vela", instance="a"}', values: "21x60"}
      - {series: 'vela_cluster_shards_failing{job="vela", instance="b"}', values: "1x60"}
      - {series: 'vela_cluster_shards_without_owner{job="vela", instance="c"}', values: "0x23 21 0x36"}
      - {series: 'vela_cluster_journal_failing{job="vela", instance="a"}', values: "1x60"}
      - {series: 'vela_cluster_journal_wait_seconds{job="vela", instance="b"}', values: "11x60"}
      - {series: 'vela_cluster_journal_wait_seconds{job="vela", instance="c"}', values: "0.05x60"}
      - {series: 'vela_cluster_upload_failing{job="vela", instance="a"}', values: "1x60"}
      - {series: 'vela_cluster_etcd_failing{job="vela", instance="a"}', values: "1x60"}
      - {series: 'vela_cluster_etcd_failing{job="vela", instance="c"}', values: "0x23 1 0x36"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="VelaClusterShardsUnavailable"}', value: 2}
          - {labels: '{alertname="VelaClusterJournalFailing"}', value: 2}
          - {labels: '{alertname="VelaClusterUploadsFailing"}', value: 1}
          - {labels: '{alertname="VelaClusterEtcdFailing"}', value: 1}

  - name: lasting trouble with the journals' database is reported, and a fail-over or a high rate is not
    interval: 30s
    input_series:
      - *up
      - {series: 'vela_journal_store_avoided{job="vela", instance="a", reason="failed"}', values: "1x77 stale"}
      - {series: 'vela_journal_store_avoided{job="vela", instance="a", reason="slow"}', values: "_x78 1x5"}
      - {series: 'vela_journal_store_avoided{job="vela", instance="b", reason="rate"}', values: "1x80"}
      - {series: 'vela_journal_store_avoided{job="vela", instance="c", reason="failed"}', values: "_x75 1x5"}
      - {series: 'vela_journal_store_switches_total{job="vela", instance="a"}', values: "0+1x80"}
      - {series: 'vela_journal_store_switches_total{job="vela", instance="b"}', values: "1x60 3x20"}
      - {series: 'vela_journal_database_synchronous_standby{job="vela", instance="a"}', values: "0x80"}
      - {series: 'vela_journal_database_synchronous_standby{job="vela", instance="b"}', values: "1x80"}
      - {series: 'vela_journal_database_table_bytes{job="vela", instance="a"}', values: "2000000000+30000000x80"}
      - {series: 'vela_journal_database_table_bytes{job="vela", instance="b"}', values: "2000000000x80"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="VelaJournalStoreAvoided", instance="a"}', value: 1}
          - {labels: '{alertname="VelaJournalStoreFlapping", instance="a"}', value: 1}
          - {labels: '{alertname="VelaJournalWithoutStandby", instance="a"}', value: 1}
          - {labels: '{alertname="VelaJournalTableGrowing", instance="a"}', value: 1}

  - name: a mistake in the settings is reported, and a rolling restart is not
    interval: 30s
    input_series:
      - *up
      - {series: 'vela_settings_findings{job="vela", instance="a"}', values: "1x60"}
      - {series: 'vela_settings_findings{job="vela", instance="b"}', values: "0x30 2x15 0x15"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="VelaSettingsMistaken", instance="a"}', value: 1}

  - name: a transaction that stays open is reported, and a stream of short ones is not
    interval: 30s
    input_series:
      - *up
      - {series: 'vela_txn_oldest_active_seconds{job="vela", instance="a", coordinator_id="0"}', values: "0+30x60"}
      - {series: 'vela_txn_oldest_active_seconds{job="vela", instance="a", coordinator_id="1"}', values: "-1x60"}
      - {series: 'vela_txn_oldest_active_seconds{job="vela", instance="b", coordinator_id="2"}', values: "50x60"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 14m, exp_samples: []}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="VelaTransactionOpenLong", instance="a"}', value: 1}

  - name: replication that stops, lags or has no effect is reported, and a restart of the target is not
    interval: 30s
    input_series:
      - *up
      - {series: 'pulsar_replication_disconnected_count{job="vela", instance="a", remote_cluster="x", topic="t"}', values: "1x40"}
      - {series: 'pulsar_replication_disconnected_count{job="vela", instance="a", remote_cluster="x", topic="u"}', values: "0x40"}
      - {series: 'pulsar_replication_disconnected_count{job="vela", instance="a", remote_cluster="y", topic="t"}', values: "0x34 1x6"}
      - {series: 'pulsar_replication_delay_in_seconds{job="vela", instance="a", remote_cluster="y", topic="t"}', values: "0x34 0+30x6"}
      - {series: 'pulsar_replication_delay_in_seconds{job="vela", instance="a", remote_cluster="z"}', values: "0+10x40"}
      - {series: 'vela_replication_unconfirmed_lists{job="vela", instance="a"}', values: "2x40"}
      - {series: 'vela_replication_unconfirmed_lists{job="vela", instance="b"}', values: "2x40"}
      - {series: 'vela_replication_unconfirmed_lists{job="broker", instance="c"}', values: "0x40"}
    promql_expr_test:
      - expr: count by (alertname, remote_cluster) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="VelaReplicationStopped", remote_cluster="x"}', value: 1}
          - {labels: '{alertname="VelaReplicationBehind", remote_cluster="z"}', value: 1}
          - {labels: '{alertname="VelaReplicationUnconfirmed"}', value: 1}

  - name: the loss of all targets is reported
    interval: 30s
    input_series:
      - {series: 'up{job="vela-broker", instance="a"}', values: "1x10 stale"}
      - {series: 'up{job="node", instance="b"}', values: "1x60"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 6m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: [{labels: '{alertname="VelaAbsent"}', value: 1}]

  - name: a backlog that keeps growing is reported, and one that is large, small or worked off is not
    interval: 5m
    input_series:
      - *up
      - {series: 'pulsar_subscription_back_log_no_delayed{job="vela", subscription="growing"}', values: "2000+500x30"}
      - {series: 'pulsar_subscription_back_log_no_delayed{job="vela", subscription="large"}', values: "90000x30"}
      - {series: 'pulsar_subscription_back_log_no_delayed{job="vela", subscription="small"}', values: "0+10x30"}
      - {series: 'pulsar_subscription_back_log_no_delayed{job="vela", subscription="burst"}', values: "0x12 90000-1000x17"}
      - {series: 'pulsar_subscription_back_log_no_delayed{job="vela", subscription="hourly"}', values: "0+900x11 0+900x11 0+900x11"}
      - {series: 'vela_findings{job="vela", reason="refused-busy", state="stopped"}', values: "1x30"}
    promql_expr_test:
      - expr: count by (alertname, subscription) (max_over_time(ALERTS{alertstate="firing"}[2h]))
        eval_time: 2h
        exp_samples: [{labels: '{alertname="VelaBacklogGrowing", subscription="growing"}', value: 1}]

  - name: a backlog that grows in hourly steps is reported, and one that has jumped once is not
    interval: 5m
    input_series:
      - {series: 'pulsar_subscription_back_log_no_delayed{job="vela", subscription="steps"}', values: "0x11 9000x11 18000x11 27000x11 36000x11 45000x12"}
      - {series: 'pulsar_subscription_back_log_no_delayed{job="vela", subscription="once"}', values: "0x23 90000x48"}
    promql_expr_test:
      - expr: count by (subscription) (max_over_time(ALERTS{alertname="VelaBacklogGrowing", alertstate="firing"}[6h]))
        eval_time: 6h
        exp_samples: [{labels: '{subscription="steps"}', value: 1}]

  - name: a broker that stays away and a subscription that stays blocked are reported, and short spells are not
    interval: 30s
    input_series:
      - *up
      - {series: 'vela_cluster_brokers{job="lasting", instance="a"}', values: "3 2x60"}
      - {series: 'vela_cluster_brokers{job="short", instance="b"}', values: "3x35 2x6 3x20"}
      - {series: 'pulsar_subscription_blocked_on_unacked_messages{job="lasting", topic="t", subscription="s"}', values: "1x60"}
      - {series: 'pulsar_subscription_blocked_on_unacked_messages{job="short", topic="t", subscription="s"}', values: "0x35 1x6 0x20"}
      - {series: 'vela_findings{job="lasting", reason="no-permits", state="stopped"}', values: "1x60"}
      - {series: 'vela_findings{job="short", reason="no-consumer", state="waiting"}', values: "1x60"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="VelaClusterBrokersMissing", job="lasting"}', value: 1}
          - {labels: '{alertname="VelaClientsStopped", job="lasting"}', value: 1}
          - {labels: '{alertname="VelaSubscriptionBlocked", job="lasting"}', value: 1}
