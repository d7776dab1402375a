"""What /metrics says of topics: Apache Pulsar's names, and the values that a client counts itself."""

from contextlib import closing

import pulsar
import pytest

from harness.polling import eventually
from helpers.metric_samples import Scrape
from stored_data.stored_directory import call
from transacting import begin

# What public boards for Pulsar's brokers ask for and Vela has, by what it is about.
SERVED = """
pulsar_topics_count pulsar_subscriptions_count pulsar_producers_count pulsar_consumers_count
pulsar_rate_in pulsar_rate_out pulsar_throughput_in pulsar_throughput_out
pulsar_msg_backlog pulsar_storage_size
pulsar_subscription_back_log pulsar_subscription_msg_rate_out pulsar_subscription_msg_throughput_out
pulsar_storage_read_rate pulsar_storage_write_rate pulsar_storage_write_latency_count
pulsar_storage_write_latency_le_0_5 pulsar_storage_write_latency_le_1 pulsar_storage_write_latency_le_5
pulsar_storage_write_latency_le_10 pulsar_storage_write_latency_le_20 pulsar_storage_write_latency_le_50
pulsar_storage_write_latency_le_100 pulsar_storage_write_latency_le_200 pulsar_storage_write_latency_le_1000
pulsar_storage_write_latency_overflow
pulsar_entry_size_le_128 pulsar_entry_size_le_512 pulsar_entry_size_le_1_kb pulsar_entry_size_le_2_kb
pulsar_entry_size_le_4_kb pulsar_entry_size_le_16_kb pulsar_entry_size_le_100_kb pulsar_entry_size_le_1_mb
""".split()
# Those that it has from its first transaction on.
OF_TRANSACTIONS = """
pulsar_txn_active_count pulsar_txn_execution_latency_le_10 pulsar_txn_execution_latency_le_20
pulsar_txn_execution_latency_le_50 pulsar_txn_execution_latency_le_100 pulsar_txn_execution_latency_le_500
pulsar_txn_execution_latency_le_1000 pulsar_txn_execution_latency_le_5000 pulsar_txn_execution_latency_le_15000
pulsar_txn_execution_latency_le_30000 pulsar_txn_execution_latency_le_60000 pulsar_txn_execution_latency_le_300000
pulsar_txn_execution_latency_le_1500000 pulsar_txn_execution_latency_le_overflow
""".split()

# What they ask for and Vela does not have, by the reason.
MISSING = {
    "of other programs, or of the collector": """
        up node_cpu_seconds_total node_memory_MemTotal_bytes node_memory_MemFree_bytes node_memory_Buffers_bytes
        node_memory_Cached_bytes""",
    "there is no JVM": """
        caffeine_cache_estimated_size caffeine_cache_eviction_total caffeine_cache_hit_total caffeine_cache_miss_total
        caffeine_cache_loads_total caffeine_cache_load_duration_seconds_count caffeine_cache_load_duration_seconds_sum""",
    "one broker shares no load out": """
        pulsar_lb_resource_usage
        pulsar_lb_resource_usage_stats pulsar_lb_bundles_split_total pulsar_lb_bundles_split_breakdown_total
        pulsar_lb_unload_bundle_total pulsar_lb_unload_broker_total pulsar_lb_unload_broker_breakdown_total
        pulsar_lb_assign_broker_breakdown_total pulsar_sunit_state_chn_owner_lookup_total
        pulsar_sunit_state_chn_event_publish_ops_total pulsar_sunit_state_chn_subscribe_ops_total
        pulsar_sunit_state_chn_inactive_broker_cleanup_ops_total pulsar_sunit_state_chn_su_tombstone_cleanup_ops_total
        pulsar_sunit_state_chn_orphan_su_cleanup_ops_total pulsar_sunit_state_chn_cleanup_ops_total
        pulsar_sunit_state_chn_owned_su_total""",
    "no topic is replicated": "pulsar_replication_rate_in pulsar_replication_rate_out pulsar_replication_backlog",
    "Pulsar itself has no such metric any more": """
        pulsar_instance_publish_latency pulsar_entry_size_overflow pulsar_storage_read_latency_count pulsar_txn_created_count
        pulsar_txn_committed_count pulsar_txn_aborted_count pulsar_txn_timeout_count pulsar_txn_append_log_count""",
}


@pytest.fixture
def scrape(broker):
    return lambda: Scrape(broker.http("/metrics"))


@pytest.fixture
def setting(broker):
    """Sets a dynamic setting until the end of the test."""
    names = set()

    def set_one(name, value):
        names.add(name)
        broker.http(f"/admin/v2/brokers/configuration/{name}/{value}", method="POST")

    yield set_one
    for name in names:
        broker.http(f"/admin/v2/brokers/configuration/{name}", method="DELETE")


@pytest.mark.own_topic
def test_values_are_what_the_client_has_counted(client, topic, scrape):
    sent, size, acked = 2000, 100, 700
    consumer = client.subscribe(topic, "s", consumer_type=pulsar.ConsumerType.Shared, receiver_queue_size=sent)
    idle = client.subscribe(topic, "idle")
    idle.close()
    producer = client.create_producer(topic, batching_enabled=False, max_pending_messages=sent, block_if_queue_full=True)
    for number in range(sent):
        producer.send_async(bytes(size), lambda *_: None)
        if number % 500 == 0:
            # While messages are on their way, too.
            assert scrape().of("pulsar_producers_count", topic=topic) == 1
    producer.flush()
    for number in range(sent):
        message = consumer.receive(60_000)
        if number < acked:
            consumer.acknowledge(message)

    expected = {
        "pulsar_in_messages_total": sent,
        "pulsar_producers_count": 1,
        "pulsar_consumers_count": 1,
        "pulsar_subscriptions_count": 2,
        "pulsar_msg_backlog": sent - acked + sent,
    }
    of_subscription = {
        "pulsar_out_messages_total": sent,
        "pulsar_subscription_back_log": sent - acked,
        "pulsar_subscription_unacked_messages": sent - acked,
        "pulsar_subscription_consumers_count": 1,
    }

    def values():
        now = scrape()
        return ({name: now.of(name, topic=topic) for name in expected},
                {name: now.of(name, topic=topic, subscription="s") for name in of_subscription})

    eventually(lambda: values() == (expected, of_subscription), values)
    now = scrape()
    for name in ("pulsar_in_bytes_total", "pulsar_storage_size", "pulsar_storage_backlog_size"):
        assert sent * size <= now.of(name, topic=topic) <= sent * (size + 200), name
    assert now.of("pulsar_subscription_back_log", topic=topic, subscription="idle") == sent


@pytest.mark.vela_only
@pytest.mark.own_topic
def test_the_age_of_a_backlog_is_that_of_its_oldest_message(client, topic, scrape):
    consumer = client.subscribe(topic, "s")
    assert scrape().of("pulsar_storage_backlog_age_seconds", topic=topic) == -1
    client.create_producer(topic).send(b"old")
    eventually(lambda: scrape().of("pulsar_storage_backlog_age_seconds", topic=topic) >= 2)
    consumer.acknowledge(consumer.receive(60_000))
    eventually(lambda: scrape().of("pulsar_storage_backlog_age_seconds", topic=topic) == -1)


@pytest.mark.restart
def test_the_age_of_an_old_backlog_is_read_from_the_log(make_broker, make_client, topic):
    broker = make_broker().start()
    client = make_client(broker.url)
    client.subscribe(topic, "s").close()
    client.create_producer(topic).send(b"old")
    client.close()
    assert broker.stop() == 0
    broker.start()

    def age():
        return Scrape(broker.http("/metrics")).of("pulsar_storage_backlog_age_seconds", topic=topic)

    eventually(lambda: age() >= 0, age)


@pytest.mark.vela_only
@pytest.mark.own_topic
def test_settings_say_what_there_are_series_of(client, topic, scrape, setting):
    consumer = client.subscribe(topic, "s", consumer_name="c")
    producer = client.create_producer(topic, producer_name=f"p-{topic[-8:]}")
    producer.send(b"x")
    consumer.receive(60_000)
    of_producer, of_consumer = "pulsar_producer_msg_rate_in", "pulsar_consumer_unacked_messages"

    def series(name):
        return [labels for labels, _ in scrape().samples[name] if labels.get("topic") == topic]

    assert series(of_producer) == series(of_consumer) == []
    setting("exposeProducerLevelMetricsInPrometheus", "true")
    setting("exposeConsumerLevelMetricsInPrometheus", "true")
    assert [labels["producer_name"] for labels in series(of_producer)] == [producer.producer_name()]
    assert [labels["consumer_name"] for labels in series(of_consumer)] == ["c"]
    setting("exposeTopicLevelMetricsInPrometheus", "false")
    now = scrape()
    assert not any("topic" in labels for samples in now.samples.values() for labels, _ in samples)
    sums = [value for labels, value in now.samples["pulsar_in_messages_total"] if labels["namespace"] == "public/default"]
    assert len(sums) == 1 and sums[0] >= 1


@pytest.mark.own_topic
def test_series_go_with_their_topic(broker, client, topic, scrape):
    client.subscribe(topic, "s").close()
    assert scrape().of("pulsar_subscriptions_count", topic=topic) == 1
    broker.http(f"/admin/v2/{topic.replace('://', '/')}", method="DELETE")
    assert scrape().of("pulsar_subscriptions_count", topic=topic) is None


@pytest.mark.vela_only
@pytest.mark.own_topic
def test_counters_of_namespace_and_broker_outlive_readers_and_topics(broker, client, topic, scrape, setting):
    setting("exposeTopicLevelMetricsInPrometheus", "false")
    path = f"/admin/v2/{topic.replace('://', '/')}"

    def counters():
        samples = scrape().samples
        names = ["in_messages", "out_messages", "in_bytes", "out_bytes", "broker_in_bytes", "broker_out_bytes"]
        return [sum(value for _, value in samples[f"pulsar_{name}_total"]) for name in names]

    before = counters()
    reader = client.create_reader(topic, pulsar.MessageId.earliest)
    with closing(client.create_producer(topic)) as producer:
        producer.send(b"x")
    reader.read_next(60_000)
    counted = counters()
    assert all(now > then for now, then in zip(counted, before, strict=True))
    reader.close()
    for method, tail in [("GET", "/stats"), ("PUT", "/unload"), ("DELETE", "")]:
        broker.http(path + tail, method=method)
        assert all(now >= then for now, then in zip(counters(), counted, strict=True)), method


@pytest.mark.vela_only
def test_connections_and_quota_checks_are_counted(make_raw, scrape):
    def created():
        return scrape().samples["pulsar_connection_created_total_count"][0][1]

    before = created()
    make_raw()
    eventually(lambda: created() > before)
    assert scrape().of("pulsar_storage_backlog_quota_check_duration_seconds_count") is not None


@pytest.mark.vela_only
def test_lapses_have_a_series_for_each_cause(scrape):
    causes = {labels["cause"] for labels, _ in scrape().samples["vela_guarantee_lapses_total"]}
    assert {"deduplication_producers", "transaction_outcomes"} <= causes


@pytest.mark.vela_only
@pytest.mark.embedded("only the broker that has the coordinator serves its series")
def test_boards_for_transactions_find_their_series(raw, scrape):
    assert begin(raw).commit() is None
    samples = scrape().samples
    assert [name for name in OF_TRANSACTIONS if name not in samples] == []


@pytest.mark.own_topic
def test_boards_for_pulsar_find_their_series(client, topic, scrape, pytestconfig):
    consumer = client.subscribe(topic, "s")
    client.create_producer(topic).send(b"x")
    consumer.acknowledge(consumer.receive(60_000))
    samples = scrape().samples
    assert [name for name in SERVED if name not in samples] == []
    if not pytestconfig.getoption("--broker"):
        missing = {name: why for why, names in MISSING.items() for name in names.split()}
        found = [name for name in missing if name in samples]
        assert found == [], "they are served: move them up"
    print(f"{len(SERVED)} names of boards have series:", *SERVED)
    for why, names in MISSING.items():
        print(f"{len(names.split())} have none, {why}:", *names.split())


@pytest.mark.restart
def test_partition_labels_and_the_time_of_writes(make_broker, make_client):
    arguments = ["--split-topic-and-partition-label-in-prometheus", "--fault-sync-delay-millis", "20"]
    broker = make_broker(cores=1, arguments=arguments).start()
    parts, plain = "persistent://public/default/parts", "persistent://public/default/plain"
    call(broker, "PUT", "/admin/v2/persistent/public/default/parts/partitions", 2)
    for name in (f"{parts}-partition-1", plain):
        make_client(broker.url).create_producer(name).send(b"x")
    eventually(lambda: broker.metric("vela_log_write_duration_seconds_count"))
    found = Scrape(broker.http("/metrics"))
    for name, partition, count in ((parts, "0", 0), (parts, "1", 1), (plain, "-1", 1)):
        assert found.of("pulsar_in_messages_total", topic=name, partition=partition) == count
    assert found.of("vela_log_write_duration_seconds_bucket", core="0", shard="0", le="0.016384") == 0
    assert found.of("vela_log_write_duration_seconds_bucket", core="0", shard="0", le="16.777216") > 0
