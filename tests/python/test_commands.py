"""The everyday commands of `vela`, beyond those that docs/tasks.md prints."""

import json
import re
import shlex
import subprocess

import pytest

pytestmark = [pytest.mark.vela_only, pytest.mark.restart]


@pytest.fixture
def vela(make_broker, vela_binary):
    broker = make_broker().start()

    def run(line, code=0):
        ended = subprocess.run([vela_binary, *shlex.split(line), "--admin-url", broker.admin], capture_output=True, text=True, timeout=90)
        assert ended.returncode == code, ended.stderr
        return ended.stderr if code else json.loads(ended.stdout) if "--json" in line else ended.stdout

    return run


def test_a_tenant_is_made_changed_and_deleted(vela):
    vela("tenants create shop --admin-roles a,b")
    vela("tenants change shop --clusters standalone")
    assert vela("tenants show shop") == "admin roles  a,b\nclusters     standalone\n"
    vela("namespaces create shop/n")
    vela("namespaces change shop/n --clusters standalone")
    vela("grants set shop/n 'a/b c' produce")
    assert vela("grants list shop/n") == "ROLE   ACTIONS\na/b c  produce\n"
    vela("grants delete shop/n 'a/b c'")
    assert re.search("grants +-", vela("namespaces show shop/n"))
    assert "namespaces" in vela("tenants delete shop", 1)
    vela("namespaces delete shop/n")
    assert "no settings" in vela("--web-port 1 tenants delete shop", 2)
    vela("tenants delete shop")
    assert "shop" not in vela("tenants --json list")


@pytest.mark.parametrize("partitions", ["", "--partitions 2"])
def test_names_stay_names(vela, partitions):
    topic, name = "'é?force=true#'", "a/../b \x1b+%"
    vela(f"topics create {topic} {partitions}")
    vela(f"subscriptions create {topic} '{name}'")
    vela(f"subscriptions change {topic} '{name}' a=1 b=x=y")
    vela(f"subscriptions change {topic} '{name}' a=")
    assert vela(f"subscriptions show {topic} '{name}' --json")["subscriptionProperties"] == {"b": "x=y"}
    assert "\x1b" not in vela(f"subscriptions list {topic}")
    vela(f"subscriptions delete {topic} ..", 2)
    assert re.search("subscriptions +1", vela(f"topics show {topic}"))
    assert re.search("topics +1,", vela("status"))
    assert vela("topics list") == "persistent://public/default/é?force=true#\n"
    vela(f"topics delete {topic}")
    assert "not found" in vela(f"topics show {topic}", 1)


@pytest.mark.parametrize("target", ["public/default", "t"])
def test_policies_are_set_by_members_and_mistakes_are_refused(vela, target):
    vela("topics create t")
    before = vela(f"policies list {target}")
    values = {"retention": "retentionSizeInMB=-1 retentionTimeInMinutes=5", "messageTTL": "60", "compactionThreshold": "9",
              "backlogQuota.message_age": "limitTime=7 policy=producer_exception"}
    for name, value in values.items():
        vela(f"policies set {target} {name} {value}")
        assert value in vela(f"policies show {target} {name}")
    vela(f"policies set {target} retention retentionTimeInMinutes=9")
    assert vela(f"policies show {target} retention --json") == {"retentionSizeInMB": -1, "retentionTimeInMinutes": 9}
    for mistake, hint in [("retension 1", "retention"), ("retention minutes=1", "retentionTimeInMinutes"), ("messageTTL -1", "TTL"),
                          ("schemaCompatibilityStrategy FUL", "no value")]:
        assert hint in vela(f"policies set {target} {mistake}", 1)
    for name in values:
        vela(f"policies delete {target} {name}")
    assert vela(f"policies list {target}") == before
