"""`vela reshard`: what clients see is the same before and after, wherever it is killed."""

import random
import subprocess
import time

import pytest

from harness.polling import LIMIT_SECONDS, eventually
from helpers.topic_entries import rest
from helpers.topic_states import TOPICS, publish, seen
from stored_data.stored_directory import call

pytestmark = pytest.mark.restart

SMALL = ["--segment-size-mb", "8"]


@pytest.fixture
def filled(make_broker):
    broker = make_broker(cores=2, arguments=[*SMALL, "--broker-deduplication-enabled"]).start()
    broker.data = broker.log_path.with_name("data")
    broker.ledgers = publish(broker)
    for topic in TOPICS:
        call(broker, "PUT", f"{rest(topic)}/compaction")
    eventually(lambda: all("SUCCESS" in broker.http(f"{rest(topic)}/compaction") for topic in TOPICS))
    yield broker
    broker.kill()


def command(broker, shards, *more):
    return [broker.command[0], "reshard", "--data-dir", broker.data, "--shards", str(shards), *SMALL, *more]


def reshard(broker, shards, *more, code=0):
    line = command(broker, shards, *more)
    done = subprocess.run(line, capture_output=True, text=True, timeout=LIMIT_SECONDS, check=False)
    assert done.returncode == code, done.stderr
    if code == 0:
        assert {path.name for path in broker.data.iterdir() if path.is_dir()} == {f"lane-{n}" for n in range(shards)}
    return done.stdout + done.stderr


def test_ids_cursors_deduplication_and_compacted_views_survive_kills(filled):
    chance, took = random.Random(1), None
    for shards in (5, 1, 3):
        before = seen(filled)
        filled.kill()
        for _ in range(4 if took else 0):
            with subprocess.Popen(command(filled, shards)) as running:
                time.sleep(chance.uniform(0, took))
                running.kill()
        begun = time.monotonic()
        reshard(filled, shards)
        took = took or time.monotonic() - begun
        assert seen(filled.start()) == before
        ledgers = publish(filled)
        assert max(filled.ledgers) < min(ledgers) <= max(ledgers) < max(filled.ledgers) + 2**24
        filled.ledgers = ledgers


def test_a_broker_that_starts_meanwhile_keeps_the_old_shards(filled, tmp_path):
    assert "is in use" in reshard(filled, 3, code=1)
    assert "--shards" in reshard(filled, 0, code=1)
    assert "--data-dir" in reshard(filled, 3, "--data-dir", tmp_path / "typo", code=1)
    assert not (tmp_path / "typo").exists()
    filled.stop()
    with subprocess.Popen(command(filled, 3, "--fault-sync-hold-file", tmp_path)) as running:
        try:
            eventually((filled.data / "reshard/lane-2").exists)
        finally:
            running.kill()
    publish(filled.start())
    assert not (filled.data / "reshard").exists()
    before = seen(filled)
    filled.stop()
    assert "3 shards instead of 2" in reshard(filled, 3)
    assert seen(filled.start()) == before
