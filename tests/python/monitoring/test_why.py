"""`vela why` and its route against a running broker. The reasons themselves are tested in the simulation."""

import json
import re
import subprocess

import pytest

from certificates import Authority, openssl
from harness.polling import LIMIT_SECONDS, eventually
from publishing import admin, admin_path, make_partitions
from rawpulsar import RawConnection
from tokens import SecretKey

pytestmark = pytest.mark.vela_only


@pytest.fixture
def why(pytestconfig, vela_binary, broker):
    """Runs the command, checks its exit status, and answers its output or its error."""

    def run(*arguments, url=None, status=0, **environment):
        command = [vela_binary, "why", "--admin-url", url or broker.admin, *arguments]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=LIMIT_SECONDS)
        assert done.returncode == status, done
        if status:
            return done.stderr
        # In a cluster each finding ends with its broker, which test_cluster_admin.py checks.
        return re.sub(r" \(Broker \S+\)$", "", done.stdout, flags=re.M) if pytestconfig.getoption("--cluster") else done.stdout

    return run


def test_a_rate_limit_is_named_with_its_debt_and_to_those_who_share_the_connection(why, broker, raw, topic):
    name = "a&b=\x1b[2J\n"
    raw.producer(topic, producer_name=name)
    raw.producer(topic + "-free", producer_id=2)
    assert why("--producer", name) == f'Producer "a&b=\\u{{1b}}[2J\\n" on "{topic}" is not blocked by the broker.\n'
    rate = {"publishThrottlingRateInMsg": 1, "publishThrottlingRateInByte": -1}
    assert admin(broker, "POST", admin_path(topic) + "/publishRate", rate)[0] == 204
    raw.publish_batch([b"x"] * 1000)
    [found] = json.loads(why("--producer", name, "--json"))["findings"]
    assert (found["producer"], found["reason"], found["limit"], found["unit"]) == (name, "topic-rate", 1, "messages")
    assert abs(999 - found["durationMs"] / 1000 - found["value"]) < 30
    assert found["sentence"].endswith(
        f"because the topic is at its publish rate limit of 1 message/s ({found['value']} messages over); "
        "raise it with `vela policies set TOPIC publishRate`.")
    assert f'its connection also publishes to "{topic}"' in why("--topic", topic + "-free")
    assert admin(broker, "DELETE", admin_path(topic) + "/publishRate")[0] == 204
    eventually(lambda: "is not blocked" in why("--producer", name))


def test_of_many_partitions_the_worst_comes_first(why, broker, raw, topic):
    make_partitions(broker, topic, 450)
    raw.subscribe(topic + "-partition-99", consumer_name="lazy")
    raw.producer(topic + "-partition-99")
    raw.publish(b"x")
    lines = why("--topic", topic).splitlines()
    assert lines[0].startswith('Consumer "lazy" of subscription "sub"') and "no permits left" in lines[0]
    assert len(lines) == 201 and lines[-1].startswith("251 more")
    assert admin(broker, "DELETE", admin_path(topic) + "/partitions?force=true")[0] == 204


def test_connections_that_wait_for_memory_are_listed_by_address(why, make_broker):
    broker = make_broker(cores=1, arguments=["--max-message-publish-buffer-size-in-mb", "1"]).start()
    connections = [RawConnection(broker.host, broker.port) for _ in range(30)]
    for connection in connections:
        connection.connect()
    for connection in connections:
        connection.write((4 << 20).to_bytes(4) + (16).to_bytes(4) + bytes(40_000))
    said = eventually(lambda: [line for line in why(url=broker.admin).splitlines() if "waits for memory that other incomplete" in line])
    assert said[0].startswith("The connection from 127.0.0.1:") and "maxMessagePublishBufferSizeInMB" in said[0]
    for connection in connections:
        connection.close()
    broker.kill()


def test_mistakes_are_explained(why, broker):
    assert 'There is no connected consumer "c" of topic' in why("--consumer", "c", "--topic", "nowhere", status=1)
    assert "Topic name is not valid" in why("--topic", "a/b", status=1)
    assert "http://HOST:PORT" in why(url=broker.url, status=2)
    overview = "broker-stats/overview"
    for path in ["brokers/why?producer=p&consumer=c", f"{overview}?sort=x", f"{overview}?offset=-1"]:
        assert admin(broker, "GET", f"/admin/v2/{path}")[0] == 412, path


def test_it_signs_in_by_token_password_and_certificate(why, make_broker, tmp_path):
    key, authority = SecretKey(tmp_path), Authority(tmp_path)
    (tmp_path / "users").write_bytes(b"admin:" + openssl("passwd", "-apr1", "sesame"))
    (tmp_path / "token").write_text(key.token("admin") + "\r\n", encoding="utf-8-sig")
    broker = make_broker(cores=1, arguments=[
        *key.arguments, *authority.broker_arguments(), "--authentication-providers", "token,basic,tls",
        "--basic-auth-conf", str(tmp_path / "users"), "--authorization-enabled", "--super-user-roles", "admin",
    ]).start()
    pem, own_key = authority.issue("admin")

    def ask(*arguments, **options):
        return why("--tls-trust-cert-path", authority.pem, *arguments, url=broker.admin_tls, **options)

    assert {
        ask("--token", f"file://{tmp_path}/token"),
        ask(PULSAR_TOKEN=key.token("admin")),
        ask("--basic-auth", "env:LOGIN", LOGIN="admin:sesame"),
        ask("--tls-certificate-file", pem, "--tls-key-file", own_key),
    } == {"No producer, consumer or subscription is waiting.\n"
          "The stored data has format 12, the newest that this version of Vela supports.\n"}
    assert "sign in as a super user" in ask(status=1)
    for arguments in [("--basic-auth", "admin:wrong"), ("--token", "wrong"), ("--token", key.token("admin", expires_in=-1))]:
        assert "the credentials were not accepted" in ask(*arguments, status=1)
    assert "tenant-role" in ask("--token", key.token("tenant-role"), "--memory", status=1)
    (tmp_path / "token").write_text("\n")
    assert "the file is empty" in ask("--token", f"file://{tmp_path}/token", status=1)
    assert "as the key of" in ask("--tls-certificate-file", pem, "--tls-key-file", authority.key, status=1)
    assert "certificate" in why(url=broker.admin_tls, status=1)
    broker.kill()


def test_a_poison_message_is_named_with_its_count_and_age(why, raw, topic):
    raw.subscribe(topic, sub_type="Shared")
    raw.producer(topic)
    raw.publish(b"poison")
    raw.flow(100)
    for _ in range(12):
        raw.send("REDELIVER_UNACKNOWLEDGED_MESSAGES", consumer_id=1, message_ids=[raw.expect("MESSAGE")["message_id"]])
    ledger, entry = raw.messages(1)[0].position
    sentence = why("--topic", topic, "--subscription", "sub")
    assert f"entry {ledger}:{entry}, published " in sentence and " ago, was redelivered 12 times" in sentence
    assert "dead letter policy" in sentence
