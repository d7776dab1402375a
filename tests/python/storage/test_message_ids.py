"""Clients outlive a broker's data, so no message id and no transaction id is issued twice."""

import shutil
import time

import pytest

from rawpulsar import RawConnection

pytestmark = [pytest.mark.restart, pytest.mark.vela_only]

STORED, UNSTORED = "persistent://public/default/t", "non-persistent://public/default/t"


def issue(broker):
    """The ids of a stored message, of a non-persistent one, and of a transaction."""
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        ids = []
        for number, topic in enumerate((STORED, UNSTORED)):
            raw.producer(topic, number)
            ids.append(raw.publish(b"m", producer_id=number).position)
        assert all(ledger < 2**35 for ledger, _ in ids)
        raw.request("TC_CLIENT_CONNECT_REQUEST", "TC_CLIENT_CONNECT_RESPONSE", tc_id=0)
        return [*ids, raw.request("NEW_TXN", "NEW_TXN_RESPONSE", tc_id=0, txn_ttl_millis=60_000)["txnid_least_bits"]]


def assert_rising(*rounds):
    for ids in zip(*rounds, strict=True):
        assert list(ids) == sorted(set(ids))


@pytest.mark.parametrize("restarts", [0, 2])
def test_ids_rise_after_a_start_on_an_empty_directory(make_broker, restarts):
    broker, rounds = make_broker(cores=1, arguments=["--shards=2"]), []
    for left in reversed(range(restarts + 1)):
        rounds.append(issue(broker.start()))
        # The clock passes the three ledger ids that were used.
        time.sleep(0.4)
        broker.stop() if left else broker.kill()
    shutil.rmtree(broker.data)
    assert_rising(*rounds, issue(broker.start()))


def test_ids_rise_across_unloads_and_restarts(make_broker):
    broker = make_broker(cores=2)
    rounds = [issue(broker.start()), issue(broker)]
    for domain in "persistent", "non-persistent":
        broker.http(f"/admin/v2/{domain}/public/default/t/unload", "PUT")
    rounds.append(issue(broker))
    broker.kill()
    assert_rising(*rounds, issue(broker.start()))


def test_a_restored_copy_of_a_directory_does_not_repeat_the_ids_of_its_original(make_broker, tmp_path):
    broker = make_broker(cores=1)
    copied = issue(broker.start())
    broker.stop()
    shutil.copytree(broker.data, tmp_path / "copy")
    lost = issue(broker.start())
    broker.kill()
    shutil.rmtree(broker.data)
    shutil.move(tmp_path / "copy", broker.data)
    restored = issue(broker.start())
    assert_rising(copied, restored)
    assert all(old != new for old, new in zip(lost, restored, strict=True))
