"""`vela check` and `vela repair` on the data directories of real brokers.

VELA_FAULT_ROUNDS is the number of flipped bits; `scripts/test long` makes it 200."""

import json
import os
import re
import shutil
import urllib.error
from pathlib import Path

import pulsar
import pytest

from harness.polling import eventually
from numbered import body, connected, offline, seeded, waiting
from stored_data.stored_directory import CLEANING, call, connect

pytestmark = pytest.mark.restart

ROUNDS = int(os.environ.get("VELA_FAULT_ROUNDS", "8"))
TOPICS = [f"persistent://shop/orders/{name}" for name in ("a", "b", "c", "d", "p-partition-0", "p-partition-1")]
NAMESPACE = "/admin/v2/namespaces/shop/orders"
EACH = 40
SMALL = ["--shards", "2", "--segment-size-mb", "8"]


def route(topic):
    return "/admin/v2/" + topic.replace("://", "/")


def number(topic, index):
    return (0x5EED << 48) + TOPICS.index(topic) * 1000 + index


class Stored:
    """A stopped broker whose topics have a backlog, part of it from before a restart. With `sort`, a table has some of that part."""

    def __init__(self, make_broker, clean, sort=False):
        self.broker = broker = make_broker(arguments=SMALL + CLEANING * sort).start()
        self.data = Path(broker.log_path).parent / "data"
        self.numbers = {}
        call(broker, "PUT", "/admin/v2/tenants/shop", {"allowedClusters": ["standalone"]})
        call(broker, "PUT", NAMESPACE)
        call(broker, "POST", f"{NAMESPACE}/maxConsumersPerTopic", 77)
        call(broker, "PUT", "/admin/v2/persistent/shop/orders/p/partitions", 2)
        # A shard sorts when it has 64 extents.
        early = EACH * 3 // 4 if sort else EACH // 2
        self.publish(range(early))
        if sort:
            eventually(lambda: broker.metric("vela_tables"), "entries are sorted")
        broker.stop()
        broker.start()
        self.publish(range(early, EACH))
        if clean:
            broker.stop()
        broker.kill()

    def publish(self, indexes):
        for topic in TOPICS:
            with connected(self.broker) as connection:
                connection.subscribe(topic, "s")
                connection.producer(topic)
                for index in indexes:
                    ledger, entry = connection.publish(body(number(topic, index), 800), index).position
                    self.numbers[topic, f"{ledger}:{entry}"] = number(topic, index)

    def run(self, command, *flags, answer=""):
        return offline(self.broker.command[0], command, self.data, *flags, answer=answer)

    def damage(self, topic, index):
        """Changes a byte in the payload of a message."""
        wanted = body(number(topic, index), 800)
        (segment,) = [path for path in self.data.glob("lane-*/*.seg") if wanted in path.read_bytes()]
        flip(segment, segment.read_bytes().index(wanted) + 400, 0xFF)
        return segment

    def lost(self, report):
        return {self.numbers[found] for found in re.findall(r"^lost: (\S+), entry (\d+:\d+)", report, re.MULTILINE)}

    def assert_serves_all_but(self, lost):
        for topic in TOPICS:
            assert waiting(self.broker, topic) == [n for index in range(EACH) if (n := number(topic, index)) not in lost], topic


def flip(path, at, bits):
    with open(path, "r+b") as file:
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ bits]))


def status(broker, method, path, document=None):
    try:
        call(broker, method, path, document)
    except urllib.error.HTTPError as error:
        return error.code
    return 200


def test_a_damaged_byte_costs_one_message_and_the_other_shard_serves_meanwhile(make_broker):
    stored = Stored(make_broker, clean=False)
    broker, damaged = stored.broker, TOPICS[0]
    assert stored.run("check").returncode == 0
    segment = stored.damage(damaged, 30)
    original = segment.read_bytes()

    broker.start()
    assert "vela repair" in broker.log() and segment.name in broker.log()
    assert status(broker, "GET", "/admin/v2/brokers/health") == 500
    serving = [topic for topic in TOPICS if status(broker, "GET", route(topic) + "/stats") == 200]
    assert serving and damaged not in serving
    assert all(len(waiting(broker, topic)) == EACH for topic in serving)
    # Nothing may take the shard for an empty one.
    assert status(broker, "GET", route(damaged) + "/stats") == 500
    assert status(broker, "DELETE", NAMESPACE) == 500
    for query in ("", f"?topic={damaged}"):
        assert "damaged-shard" in broker.http(f"/admin/v2/brokers/why{query}")
    assert status(broker, "PUT", route(damaged) + "/partitions", 2) == 500
    with connected(broker) as connection:
        assert "vela repair" in connection.request("PRODUCER", "ERROR", topic=damaged, producer_id=1)["message"]
    assert "in use" in stored.run("check").stderr
    assert broker.stop() == 0

    checked = stored.run("check")
    assert checked.returncode == 1 and stored.lost(checked.stdout) == {number(damaged, 30)}
    assert "not acknowledged by s" in checked.stdout and "MiB" in checked.stderr
    for answer in ("", "no\n"):
        assert stored.run("repair", answer=answer).returncode == 1
    assert segment.read_bytes() == original
    repaired = stored.run("repair", answer="y\n")
    assert repaired.returncode == 0 and stored.lost(repaired.stdout) == {number(damaged, 30)}
    assert (stored.data / "damaged/1" / segment.parent.name / segment.name).read_bytes() == original
    assert stored.lost((stored.data / "damaged/1/report.txt").read_text()) == {number(damaged, 30)}
    assert stored.run("check").returncode == 0

    broker.start()
    stored.assert_serves_all_but({number(damaged, 30)})
    assert broker.http("/admin/v2/brokers/health") == "ok"


def test_a_damaged_sorted_message_is_lost_and_a_missing_index_costs_none(make_broker):
    stored = Stored(make_broker, clean=True, sort=True)
    file = min(stored.data.glob("lane-*/*.sorted"))
    raw = file.read_bytes()
    lost = next(n for n in stored.numbers.values() if body(n, 800) in raw)
    for path in [file, *stored.data.glob("lane-*/*.seg")]:
        if (at := path.read_bytes().find(body(lost, 800))) >= 0:
            flip(path, at + 400, 0xFF)
    indexes = list(stored.data.glob("lane-*/*.index"))
    for index in indexes:
        index.unlink()
    checked = stored.run("check")
    assert checked.returncode == 1 and stored.lost(checked.stdout) == {lost}, checked
    assert all(f"{index} is missing" in checked.stdout for index in indexes)
    assert stored.run("repair", "--yes").returncode == 0
    assert (stored.data / "damaged/1" / file.parent.name / file.name).exists() and not file.exists()
    assert stored.run("check").returncode == 0
    stored.broker.start()
    stored.assert_serves_all_but({lost})


def test_reshard_names_the_remedy_and_works_after_it(make_broker):
    stored = Stored(make_broker, clean=True)
    stored.damage(TOPICS[1], 3)
    refused = stored.run("reshard", "--shards", "3", "--segment-size-mb", "8")
    assert refused.returncode == 1
    assert all(part in refused.stderr for part in (TOPICS[1], ":3", "vela repair", "is unchanged")), refused.stderr
    assert stored.run("repair", "--yes").returncode == 0
    assert stored.run("reshard", "--shards", "3", "--segment-size-mb", "8").returncode == 0
    stored.broker.command += ["--shards", "3"]
    stored.broker.start()
    stored.assert_serves_all_but({number(TOPICS[1], 3)})


@pytest.mark.parametrize("lost", ["meta.redb", "meta*.redb", "format"])
def test_lost_files_are_rebuilt(make_broker, lost):
    stored = Stored(make_broker, clean=False)
    broker = stored.broker
    for file in stored.data.glob(lost):
        file.unlink()
    with pytest.raises(RuntimeError, match="vela repair"):
        broker.start()
    assert stored.run("check").returncode == 1
    assert stored.run("repair", "--yes").returncode == 0
    broker.start()
    stored.assert_serves_all_but(set())
    assert json.loads(broker.http("/admin/v2/persistent/shop/orders/p/partitions"))["partitions"] == 2
    if lost == "meta*.redb":
        assert json.loads(broker.http(f"{NAMESPACE}/retention")) == {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}
    else:
        assert broker.http(f"{NAMESPACE}/maxConsumersPerTopic") == "77"
    with connected(broker) as connection:
        connection.producer("persistent://shop/orders/new")
        ledger, entry = connection.publish(b"new").position
    assert f"{ledger}:{entry}" not in {position for _, position in stored.numbers}


def test_metadata_from_an_older_backup_is_refused_at_every_start(make_broker, tmp_path):
    stored = Stored(make_broker, clean=True)
    files = list(stored.data.glob("meta*.redb"))
    for file in files:
        shutil.copy(file, tmp_path)
    call(stored.broker.start(), "POST", "/admin/v2/persistent/shop/orders/p/partitions", 5)
    stored.broker.stop()
    for file in files:
        shutil.copy(tmp_path / file.name, file)
    for _ in range(3):
        with pytest.raises(RuntimeError, match="older than the log"):
            stored.broker.start()
    assert stored.run("repair", "--yes").returncode == 0
    stored.broker.start()
    stored.assert_serves_all_but(set())
    assert json.loads(stored.broker.http("/admin/v2/persistent/shop/orders/p/partitions"))["partitions"] == 5


@pytest.mark.parametrize("key", [0, 4, 9])
def test_a_compacted_view_loses_only_the_damaged_key(make_broker, key):
    broker = make_broker(arguments=SMALL).start()
    data, topic = Path(broker.log_path).parent / "data", "persistent://public/default/table"
    with connected(broker) as connection:
        connection.subscribe(topic, "s")
        connection.producer(topic)
        for index in range(20):
            connection.publish(b"value %02d." % index, index, partition_key=f"k{index % 10}")
    call(broker, "PUT", route(topic) + "/compaction")
    eventually(lambda: "SUCCESS" in broker.http(route(topic) + "/compaction"), "the topic is compacted")
    if key == 4:
        with connected(broker) as connection:
            connection.producer(topic)
            connection.publish(b"new", partition_key="k10")
    broker.stop()
    wanted = b"value 1%d." % key
    (segment,) = [path for path in data.glob("lane-*/*.seg") if wanted in path.read_bytes()]
    flip(segment, segment.read_bytes().rindex(wanted), 1)
    assert f"lost: the compacted view of {topic}" in offline(broker.command[0], "repair", data, "--yes").stdout

    def view():
        client = connect(broker)
        reader, values = client.create_reader(topic, pulsar.MessageId.earliest, is_read_compacted=True), []
        while reader.has_message_available():
            values.append(reader.read_next(20_000).data())
        client.close()
        return values

    broker.start()
    eventually(lambda: "SUCCESS" in broker.http(route(topic) + "/compaction"), "the start compacts the topic again")
    assert view() == [b"value 1%d." % other for other in range(10) if other != key] + [b"new"] * (key == 4)


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("clean", [False, True], ids=["killed", "stopped"])
def test_a_flipped_bit_does_not_matter_or_is_named_and_repaired(make_broker, tmp_path, clean):
    stored, random = Stored(make_broker, clean, sort=True), seeded()
    for unused in [*stored.data.glob("lane-*/*.spare"), *stored.data.glob("lane-*/reserve")]:
        unused.unlink()
    intact = shutil.copytree(stored.data, tmp_path / "intact")
    # Most bytes of a data directory are zeros that nothing reads, so the bits are taken from sectors that hold something.
    sectors = {}
    for path in sorted(path for path in intact.rglob("*") if path.is_file()):
        raw = path.read_bytes()
        used = [at for at in range(0, len(raw), 512) if raw[at : at + 512].strip(b"\0")]
        sectors[path.relative_to(intact)] = [range(at, min(at + 512, len(raw))) for at in used]
    files = [file for file, used in sectors.items() if used]
    weights = [4 if file.suffix in (".seg", ".sorted") else 1 for file in files]
    named = 0
    of_tables = [random.choice([file for file in files if file.suffix == suffix]) for suffix in (".index", ".sorted")]
    for file in of_tables + random.choices(files, weights, k=ROUNDS // 2):
        shutil.rmtree(stored.data)
        shutil.copytree(intact, stored.data)
        at, bits = random.choice(random.choice(sectors[file])), 1 << random.randrange(8)
        print(f"{file}, byte {at}, bits {bits}")
        flip(stored.data / file, at, bits)
        checked = stored.run("check")
        assert checked.returncode in (0, 1), checked
        if checked.returncode:
            named += 1
            assert file.name in checked.stdout and len(stored.lost(checked.stdout)) <= 1, checked.stdout
            repaired = stored.run("repair", "--yes")
            assert repaired.returncode == 0, repaired
        stored.broker.start()
        stored.assert_serves_all_but(stored.lost(checked.stdout))
        assert stored.broker.http(f"{NAMESPACE}/maxConsumersPerTopic") == "77"
        stored.broker.kill()
    print(f"{named} of {ROUNDS // 2 + 2} were named")
