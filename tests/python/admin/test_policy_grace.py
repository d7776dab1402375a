"""Policies that an earlier version stored without enforcing them: named in the log, and suspended once.

`tests/data/format-1/policies.tar.gz` is `data.tar.gz` after the version that wrote it has stored `STORED`:

    PYTHONPATH=tests/python target/tools/venv/bin/python tests/python/admin/test_policy_grace.py path/to/that/vela
"""

import json
import sys
import tarfile
import tempfile
import time
from pathlib import Path

import pulsar
import pytest

from harness.archives import extract
from harness.broker import BrokerProcess
from harness.polling import eventually
from harness.programs import ROOT
from stored_data.stored_directory import NAMESPACE, call, connect

FORMAT_1 = ROOT / "tests/data/format-1"
STORED = {
    "messageTTL": 1,
    "subscriptionExpirationTime": 600,
    "backlogQuota": {"limitSize": 1000, "policy": "producer_exception"},
    "retention": {"retentionTimeInMinutes": 60, "retentionSizeInMB": 10},
}
TOPIC = "persistent://public/default/first-single"


def backlog(broker):
    stats = json.loads(broker.http(f"/admin/v2/{TOPIC.replace('://', '/')}/stats"))
    return stats["subscriptions"]["s"]["msgBacklog"]


def publish(broker):
    client = connect(broker)
    try:
        client.create_producer(TOPIC).send(b"new")
    finally:
        client.close()


@pytest.mark.restart
def test_stored_policies_are_announced_and_wait_once(make_broker):
    broker = make_broker(arguments=["--message-expiry-check-interval-in-minutes", "0"])
    with tarfile.open(FORMAT_1 / "policies.tar.gz") as archive:
        extract(archive, Path(broker.log_path).parent)
    expected = json.loads((FORMAT_1 / "expected.json").read_text())
    broker.start()
    for topic in expected:
        told = " ".join(line for line in broker.log(1000).splitlines() if topic in line)
        for words in ["in 60 minutes", "older than 1 s", "for 600 minutes", "producers at 1000 bytes", "retention"]:
            assert words in told, topic
    assert "suspended" not in broker.http(NAMESPACE)
    publish(broker)

    # Setting a policy again ends its own wait, and no other's.
    call(broker, "POST", f"{NAMESPACE}/backlogQuota", STORED["backlogQuota"])
    broker.kill()
    broker.start()
    with pytest.raises(pulsar.ProducerBlockedQuotaExceededException):
        publish(broker)
    time.sleep(1.5)  # Expired messages are looked for every second.
    assert backlog(broker) == len(expected[TOPIC]) + 1

    grace = "/admin/v2/brokers/configuration/policyGraceMinutes"
    broker.http(grace + "/0", "POST")
    eventually(lambda: backlog(broker) == 0, "the TTL acts")
    broker.http(grace, "DELETE")
    publish(broker)
    broker.kill()
    broker.start()
    publish(broker)
    eventually(lambda: backlog(broker) == 0, "the TTL acts after a restart")
    broker.stop()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        with tarfile.open(FORMAT_1 / "data.tar.gz") as source:
            extract(source, folder)
        data, small = Path(folder) / "data", ["--segment-size-mb", "8"]
        earlier = BrokerProcess(Path(sys.argv[1]), data, Path(folder) / "broker.log", arguments=small).start()
        for policy, value in STORED.items():
            call(earlier, "POST", f"{NAMESPACE}/{policy}", value)
        earlier.kill()
        with tarfile.open(FORMAT_1 / "policies.tar.gz", "w:gz") as target:
            target.add(data, "data")
