"""What arrives in another region. In `long`, Apache Pulsar is the target and the source of the same tests."""

import random
import time

import pulsar
import pytest
from pulsar.schema import Integer, JsonSchema, Record, String, StringSchema

from harness.polling import LIMIT_MS, eventually
from harness.regions import new_name
from helpers.geo_topics import messages_until, namespace_of, new_topic, publish, read_until
from transacting import sending

pytest_plugins = ["helpers.geo_fixtures"]
pytestmark = pytest.mark.restart

POSITION = "__MSG_PROP_REPL_SOURCE_POSITION"
EARLIEST = {"initial_position": pulsar.InitialPosition.Earliest}
FROM_VELA = ["between-velas", pytest.param("to-pulsar", marks=pytest.mark.long)]
from_vela = pytest.mark.parametrize("pair", FROM_VELA, indirect=True)
both_ways = pytest.mark.parametrize("pair", [*FROM_VELA, pytest.param("from-pulsar", marks=pytest.mark.long)], indirect=True)


class Order(Record):
    item = String()


class Payment(Record):
    cents = Integer()


@pytest.fixture(scope="module")
def velas(shared_regions):
    made = [shared_regions.vela(new_name(), "--is-delayed-delivery-deliver-at-time-strict=true", cores=cores) for cores in (2, 1, 1)]
    shared_regions.join(*made)
    return made


@pytest.fixture(scope="module")
def vela_and_pulsar(shared_regions, velas, apache):
    shared_regions.join(velas[0], apache)
    return velas[0], apache


@pytest.fixture
def pair(request, velas):
    """The source and the target."""
    if request.param == "between-velas":
        return velas[:2]
    vela, apache = request.getfixturevalue("vela_and_pulsar")
    return (vela, apache) if request.param == "to-pulsar" else (apache, vela)


@both_ways
def test_a_message_gains_only_its_origin_and_its_position(pair):
    a, b = pair
    topic, own = new_topic(a, b), {"key": "colour", "value": "red"}
    [(ledger, entry)] = publish(a, topic, b"m", properties=[own], partition_key="k", ordering_key=b"o", event_time=7, uncompressed_size=1)
    [original], [copy] = (messages_until(region, topic, b"m") for region in pair)
    gained = {"replicated_from": a.name, "properties": [own, {"key": POSITION, "value": f"{ledger}:{entry}"}]}
    assert copy.entry == (True, original.entry[1] | gained, b"m")


@from_vela
def test_a_forwarded_message_gets_a_position_of_its_own(pair):
    a, b = pair
    topic = new_topic(a, b)
    b.admin("POST", f"{namespace_of(topic)}/deduplication", True)
    positions = publish(a, topic, b"1", b"2", properties=[{"key": POSITION, "value": "1:1"}])
    arrived = [message.entry[1]["properties"] for message in messages_until(b, topic, b"2")]
    assert arrived == [[{"key": POSITION, "value": f"{ledger}:{entry}"}] for ledger, entry in positions]


@from_vela
def test_messages_travel_both_ways_and_never_come_back(pair):
    a, b = pair
    topic, expected = new_topic(a, b), []
    for source, target in [(a, b), (b, a)] * 2:
        expected.append(b"%d" % len(expected))
        publish(source, topic, expected[-1])
        assert read_until(target, topic, expected[-1]) == expected
    a.await_sent(topic, b)
    b.await_sent(topic, a)


def test_each_of_three_regions_gets_once_what_is_meant_for_it(velas):
    a, b, c = velas
    topic, expected = new_topic(*velas), []
    publish(a, topic, b"for c", replicate_to=[c.name])
    publish(a, topic, b"local", replicate_to=["__local__"])
    # A message of the first round that was passed on would stand before one of the second.
    for source in velas * 2:
        expected.append(b"%d" % len(expected))
        publish(source, topic, expected[-1])
        for region, selected in ((a, [b"for c", b"local"]), (b, []), (c, [b"for c"])):
            assert read_until(region, topic, expected[-1]) == selected + expected


def test_a_region_that_is_away_holds_up_no_other(velas, request):
    a, b, c = velas
    topic, link = new_topic(*velas), c.links[b.name]
    request.addfinalizer(link.mend)
    link.cut()
    publish(c, topic, b"1", b"2")
    assert read_until(a, topic, b"2") == [b"1", b"2"]
    assert c.backlog(topic, b) == 2
    link.mend()
    assert read_until(b, topic, b"2") == [b"1", b"2"]


@both_ways
def test_a_compressed_batch_stays_one_entry(pair, client_of):
    a, b = pair
    topic, payloads = new_topic(a, b), [b"%d" % number * 100 for number in range(20)]
    producer = client_of(a).create_producer(topic, batching_enabled=True, batching_max_publish_delay_ms=LIMIT_MS,
                                            compression_type=pulsar.CompressionType.ZSTD)
    for payload in payloads:
        producer.send_async(payload, lambda *_: None)
    producer.flush()
    consumer = client_of(b).subscribe(topic, "s", **EARLIEST)
    messages = [consumer.receive(LIMIT_MS) for _ in payloads]
    assert [(message.message_id().batch_index(), message.data()) for message in messages] == list(enumerate(payloads))


@from_vela
def test_chunks_of_the_largest_size_are_put_together_on_the_target(pair, client_of):
    a, b = pair
    topic, payload = new_topic(a, b), random.Random(1).randbytes(11 << 20)
    b.admin("POST", f"{namespace_of(topic)}/deduplication", True)
    client_of(a).create_producer(topic, chunking_enabled=True, send_timeout_millis=LIMIT_MS).send(payload)
    is_whole = client_of(b).subscribe(topic, "s", **EARLIEST).receive(LIMIT_MS).data() == payload
    assert is_whole


@both_ways
def test_a_delayed_message_travels_at_once_and_waits_on_the_target(pair):
    a, b = pair
    topic, now = new_topic(a, b), int(time.time() * 1000)
    publish(a, topic, b"tomorrow", deliver_at_time=now + 86_400_000)
    publish(a, topic, b"soon", deliver_at_time=now + 300)
    assert read_until(b, topic, b"soon") == [b"tomorrow", b"soon"]
    with b.connect(topic) as connection:
        connection.subscribe(topic, sub_type="Shared")
        connection.flow(10)
        assert connection.expect("MESSAGE").payload == b"soon"


@from_vela
def test_schemas_get_the_versions_of_the_target_and_no_message_comes_twice(pair, client_of):
    a, b = pair
    topic = new_topic(a, b)
    for region in pair:
        region.admin("PUT", f"{namespace_of(topic)}/schemaCompatibilityStrategy", "ALWAYS_COMPATIBLE")
    client_of(b).create_producer(topic, schema=JsonSchema(Payment)).close()
    orders, payments = (client_of(a).create_producer(topic, schema=JsonSchema(kind)) for kind in (Order, Payment))
    for number in range(3):
        orders.send(Order(item=str(number)))
        payments.send(Payment(cents=number))
    last = JsonSchema(Payment).encode(Payment(cents=2))
    for region, versions in ((a, [0, 1]), (b, [1, 0])):
        assert [int.from_bytes(each.entry[1]["schema_version"]) for each in messages_until(region, topic, last)] == versions * 3
    assert b.admin("GET", f"schemas/{topic.partition('://')[2]}/schema/1")["data"].count('"item"') == 1


@both_ways
def test_a_message_without_a_schema_version_brings_no_schema_and_an_upload_admits_consumers(pair, client_of):
    """The Go client sends such messages outside batches, even if its producer has a schema."""
    a, b = pair
    topic = new_topic(a, b)
    path, schema = f"schemas/{topic.partition('://')[2]}/schema", {"type": "STRING", "schema": "", "properties": {}}
    a.admin("POST", path, schema)
    publish(a, topic, b"text")
    messages_until(b, topic, b"text")
    with pytest.raises(pulsar.IncompatibleSchema):
        client_of(b).subscribe(topic, "typed", schema=StringSchema(), **EARLIEST)
    b.admin("POST", path, schema)
    assert client_of(b).subscribe(topic, "typed", schema=StringSchema(), **EARLIEST).receive(LIMIT_MS).value() == "text"


@both_ways
def test_partitions_are_made_and_grown_on_the_target_and_keep_their_messages(pair):
    a, b = pair
    topic = new_topic(a, b)
    for method, added in (("PUT", range(2)), ("POST", range(2, 3))):
        a.admin(method, f"{topic}/partitions", added.stop)
        for index in added:
            partition, payload = f"{topic}-partition-{index}", b"%d" % index
            publish(a, partition, payload)
            a.await_sent(partition, b)
            assert read_until(b, partition, payload) == [payload]
        assert b.admin("GET", f"{topic}/partitions")["partitions"] == added.stop


@from_vela
def test_only_committed_messages_travel_and_without_their_transaction(pair):
    a, b = pair
    topic = new_topic(a, b)
    with a.connect(topic) as connection:
        connection.producer(topic)
        connection.publish(b"before")
        aborted, committed = sending(connection, topic, b"aborted"), sending(connection, topic, b"committed")
        connection.publish(b"behind")
        assert read_until(b, topic, b"before") == [b"before"]
        assert (committed.commit(), aborted.abort()) == (None, None)
    messages = messages_until(b, topic, b"behind")
    assert [message.payload for message in messages] == [b"before", b"committed", b"behind"]
    assert not {"txnid_most_bits", "txnid_least_bits"} & set(messages[1].entry[1])
    a.await_sent(topic, b)


@from_vela
def test_a_non_persistent_topic_is_replicated_once_its_replicator_is_connected(pair):
    a, b = pair
    topic = "non-" + new_topic(a, b)
    with a.connect(topic) as producer, b.connect(topic) as consumer:
        consumer.subscribe(topic)
        consumer.flow(1000)
        producer.producer(topic)

        def arrival():
            producer.publish(b"m")
            try:
                return consumer.next(0.1)
            except TimeoutError:
                return None

        _, metadata, payload = eventually(arrival, "a message arrives").entry
    assert (metadata["replicated_from"], payload) == (a.name, b"m")
