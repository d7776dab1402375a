"""One broker with other settings neither opens a cluster nor deletes its messages."""

import base64
import json
import urllib.request

import pytest

from harness.cluster import SUITE_FLAGS, cluster_with_minio
from harness.polling import LIMIT_SECONDS, eventually
from helpers.cluster_operations import migrate, refusal
from helpers.guarded_settings import KEEP, allowance
from helpers.signing_in import accepts, status
from stored_data.archives import STORED, unpack
from tokens import SecretKey, bearer

pytestmark = pytest.mark.restart


@pytest.fixture
def empty(vela_binary, tmp_path):
    with cluster_with_minio(vela_binary, tmp_path, [*SUITE_FLAGS, "--shards=2"]) as cluster:
        yield cluster


def recorded(cluster):
    key = base64.b64encode(b"/vela/standalone/meta/settings").decode()
    [found] = cluster.etcd.members[0].call("kv/range", {"key": key})["kvs"]
    return json.loads(base64.b64decode(found["value"]))["values"]


def differences(broker, token):
    request = urllib.request.Request(broker.admin + "/admin/v2/brokers/why", headers=bearer(token))
    with urllib.request.urlopen(request, timeout=LIMIT_SECONDS) as answer:
        return [each["subject"].split()[-1] for each in json.load(answer)["findings"] if each["reason"] == "settings-differ"]


def test_a_weaker_broker_is_refused_and_another_difference_is_named(empty, tmp_path):
    key = SecretKey(tmp_path)
    first = empty.add(*key.arguments, *KEEP).start()
    assert 'authenticationEnabled was "true"' in refusal(empty, *KEEP, "--authentication-enabled=false")
    assert 'defaultRetentionSizeInMB was "-1"' in refusal(empty, *key.arguments)
    same_key = f"--token-secret-key=data:;base64,{base64.b64encode(key.secret).decode()}"
    second = empty.add(*key.arguments, same_key, *KEEP, "--broker-deduplication-enabled", "--tick-us=0").start()
    eventually(lambda: differences(second, key.token("a")) == ["brokerDeduplicationEnabled"])
    assert first.metric("vela_settings_findings") == 1
    second.stop()
    eventually(lambda: first.metric("vela_settings_findings") == 0)


def test_a_rollback_of_settings_goes_on_after_the_command_that_its_refusal_names(empty, tmp_path):
    old, new = SecretKey(tmp_path), SecretKey(tmp_path)
    before, after = ([*key.arguments, *KEEP, f"--default-retention-time-in-minutes={time}"] for key, time in [(old, 60), (new, 120)])
    leader = empty.add(*after).start()
    empty.run("allow-settings", *allowance(refusal(empty, *before)))
    # A new member has the leader compare the settings, which must not undo the command.
    other = empty.add(*after, "--broker-deduplication-enabled").start()
    eventually(lambda: differences(other, new.token("a")))
    assert 'defaultRetentionTimeInMinutes was "120" and would be "0"' in refusal(empty, *old.arguments)
    for broker in other, leader:
        broker.stop()
        broker.command += before
        assert accepts(broker.start(), old.token("a"))
    assert "a guarded setting is changed" in other.log()


@pytest.mark.long
def test_the_token_key_changes_in_two_rolling_restarts_and_the_old_one_cannot_return(empty, tmp_path):
    old, new = SecretKey(tmp_path), SecretKey(tmp_path)
    brokers = [empty.add(*old.arguments).start() for _ in range(2)]
    both = (*new.arguments, f"--token-alternate-secret-key={old.path}")
    assert "--settings-revision 1" in refusal(empty, *both)
    for flags, key in ((both, old), (("--token-alternate-secret-key=",), new)):
        for broker in brokers:
            broker.stop()
            broker.command += [*flags, "--settings-revision=1"]
            broker.start()
            assert all(accepts(each, key.token("a")) for each in brokers)
            if key is old:
                brokers[-1].kill()
                brokers[-1].start()
    assert not any(accepts(each, old.token("a")) for each in brokers)
    eventually(lambda: "," not in recorded(empty)["tokenSecretKey"])
    assert "tokenSecretKey was" in refusal(empty, *both, "--settings-revision=1")


@pytest.mark.long
@pytest.mark.parametrize("has_record", [True, False])
def test_a_migrated_directory_stays_protected(empty, make_broker, tmp_path, has_record):
    key, single = SecretKey(tmp_path), make_broker(cores=1)
    # Format 4 has no record of guarded settings.
    data = unpack(single, STORED[0].with_name("format-4"))
    if has_record:
        single.command += key.arguments
        single.start().stop()
    else:
        (data / "auth").mkdir()
    migrate(empty, data, "--shards=2")
    only_key = f"--token-secret-key={key.path}"
    assert 'authenticationEnabled was "true"' in refusal(empty)
    assert status(empty.add(only_key, "--authentication-bootstrap", f"--data-dir={data}").start()) == 401
