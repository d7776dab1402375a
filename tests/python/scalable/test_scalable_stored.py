"""Scalable topics across the end of a process, and in the commands that work on a data directory."""

import shutil
import threading
from contextlib import suppress

import pytest

from harness.polling import eventually
from helpers.scalable_topic import ScalableTopic
from numbered import offline, seeded
from stored_data.archives import FORMAT_9, SMALL, run, unpack
from stored_data.stored_scalable import NAMESPACE, assert_scalable, store_scalable

pytestmark = pytest.mark.restart


def data_of(broker):
    return broker.log_path.parent / "data"


def repair(broker):
    """What a repair reports."""
    done = offline(broker.command[0], "repair", data_of(broker), "--yes")
    assert done.returncode == 0 and "lost:" not in done.stdout, done
    run(broker, "check", data_of(broker))
    return done.stdout


@pytest.mark.parametrize("how", ["as found", pytest.param("resharded", marks=pytest.mark.long)])
def test_a_stored_directory_has_its_scalable_topics(make_broker, how):
    broker = make_broker()
    data = unpack(broker, FORMAT_9)
    if how == "resharded":
        run(broker, "reshard", data, "--shards", "3", *SMALL)
    run(broker, "check", data)
    assert_scalable(broker.start())


@pytest.mark.parametrize("flags", [[], ["--fault-unload-topics=true"]], ids=["loaded", "idle"])
def test_layouts_backlogs_and_marks_survive_a_kill(make_broker, flags):
    broker = make_broker(arguments=[*SMALL, *flags]).start()
    store_scalable(broker)
    broker.kill()
    run(broker, "check", data_of(broker))
    assert_scalable(broker.start())


def test_a_repair_rebuilds_scalable_topics_after_the_loss_of_the_metadata(make_broker):
    broker = make_broker()
    for file in unpack(broker, FORMAT_9).glob("meta*.redb"):
        file.unlink()
    assert f"topic://{NAMESPACE}/orders are rebuilt" in repair(broker)
    assert_scalable(broker.start(), is_rebuilt=True)


def test_a_repair_brings_outdated_records_up_to_the_logs(make_broker, tmp_path):
    broker = make_broker(arguments=SMALL).start()
    split, same, replaced = (ScalableTopic(broker, name) for name in ("split", "same", "replaced"))
    for topic in split, same, replaced:
        topic.do("PUT", "?numInitialSegments=2", {"team": "shop"})
    record = same.do("GET")
    broker.stop()
    for file in data_of(broker).glob("meta*.redb"):
        shutil.copy(file, tmp_path)
    broker.start()
    for topic in split, same:
        assert topic.read(0) == []
        topic.publish(0, b"old")
    split.do("POST", "/split/0")
    split.publish(3, b"new")
    replaced.do("DELETE")
    replaced.admin("PUT", replaced.ordinary)
    broker.stop()
    for file in tmp_path.glob("meta*.redb"):
        shutil.copy(file, data_of(broker))
    report = repair(broker)
    assert [it.name in report for it in (split, same, replaced)] == [True, False, True]
    broker.start()
    assert same.do("GET") == record and split.do("GET")["properties"] == {"team": "shop"}
    split.publish(4, b"unused before")
    same.publish(1, b"unused before")
    assert split.backlog() == {0: [b"old"], 3: [b"new"], 4: [b"unused before"]}
    assert same.backlog() == {0: [b"old"], 1: [b"unused before"]}
    assert replaced.outcome("PRODUCER", replaced.ordinary) == "PRODUCER_SUCCESS"


def test_a_split_that_a_kill_interrupts_is_finished_at_the_next_start(make_broker, tmp_path):
    hold = tmp_path / "hold"
    broker = make_broker(arguments=[*SMALL, f"--fault-sync-hold-file={hold}"]).start()
    topic = ScalableTopic(broker).create(1, ["s"])
    topic.publish(0, b"before")
    hold.touch()

    def split():
        with suppress(OSError):
            topic.call("POST", "/split/0")

    caller = threading.Thread(target=split)
    caller.start()
    eventually(lambda: any(b'{"Split":0}' in file.read_bytes() for file in data_of(broker).glob("meta*.redb")), "the intent is stored")
    assert topic.ids() == [0]
    broker.kill()
    caller.join()
    hold.unlink()
    broker.start()
    topic.await_ids(0, 1, 2)
    topic.publish(2, b"after")
    assert topic.backlog() == {0: [b"before"], 2: [b"after"]}


@pytest.mark.long
def test_kills_during_changes_of_the_layout_lose_no_message_and_leave_every_hash_writable(make_broker):
    broker, random, receipts = make_broker(arguments=SMALL).start(), seeded(), []
    topic = ScalableTopic(broker).create(1, ["s"])

    def change_and_publish():
        active = topic.ids("ACTIVE")
        topic.call("POST", f"/split/{active[0]}" if len(active) == 1 else f"/merge/{active[0]}/{active[1]}")
        for number in topic.ids("ACTIVE"):
            with topic.producer(number) as producer:
                payload = random.randbytes(8)
                producer.publish(payload)
                receipts.append((number, payload))

    for _ in range(20):
        killer = threading.Timer(random.uniform(0.01, 0.4), broker.child.kill)
        killer.start()
        with suppress(Exception):
            for _ in range(10):
                change_and_publish()
        killer.join()
        broker.kill()
        broker.start()
        # A call waits for the lock of changes, and so for what the start finishes.
        eventually(lambda: topic.call("PUT", "/subscriptions/s")[0] == 204, "changes are taken")
        change_and_publish()
    backlog = topic.backlog()
    assert [(number, payload) for number, payload in receipts if payload not in backlog.get(number, ())] == []
