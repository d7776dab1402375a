"""`vela-client consume` acknowledges only what it has written."""

import json
import subprocess

import pytest

from harness.polling import LIMIT_SECONDS, eventually

COUNT = 1000


@pytest.fixture
def consume(vela_binary, broker, raw, topic):
    """The command that consumes a backlog of `COUNT` messages."""
    raw.subscribe(topic, "s")
    raw.request("CLOSE_CONSUMER", consumer_id=1)
    raw.producer(topic)
    for number in range(COUNT):
        raw.publish(b"%d" % number, number)
    return [vela_binary.with_name("vela-client"), "consume", topic, "--url", broker.url, "-s", "s", "-n", str(COUNT)]


def acknowledged(broker, topic):
    stats = json.loads(broker.http(f"/admin/v2/{topic.replace('://', '/')}/stats"))
    return COUNT - stats["subscriptions"]["s"]["msgBacklog"]


def test_nothing_is_acknowledged_if_the_output_fails(broker, topic, consume):
    with open("/dev/full", "w") as full:
        assert subprocess.run(consume, stdout=full, timeout=LIMIT_SECONDS, check=False).returncode == 1
    assert acknowledged(broker, topic) == 0
    assert subprocess.check_output(consume, timeout=LIMIT_SECONDS).count(b"content:") == COUNT
    eventually(lambda: acknowledged(broker, topic) == COUNT)


def test_a_kill_while_it_waits_for_its_rate_loses_nothing(broker, topic, consume):
    with subprocess.Popen([*consume, "--rate", "10"], stdout=subprocess.PIPE) as process:
        try:
            eventually(lambda: acknowledged(broker, topic) > 0)
        finally:
            process.kill()
        assert process.stdout.read().count(b"content:") >= acknowledged(broker, topic)
