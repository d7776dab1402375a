"""Runs the commands of docs/tasks.md as they are printed, against a broker that requires a token."""

import json
import os
from pathlib import Path

import pytest

from harness.children import run
from harness.manual import commands, run_script

pytestmark = [pytest.mark.vela_only, pytest.mark.restart]

PAGE = (Path(__file__).parents[2] / "docs/tasks.md").read_text()


class Operator:
    """A shell that is set up as the page says. `sections` are those that it has not followed yet."""

    def __init__(self, broker, folder, variables):
        self.folder, self.variables = folder, variables
        addresses = {"pulsar://127.0.0.1:6650": broker.url, "http://127.0.0.1:8080": broker.admin}
        self.sections = {part.split("\n")[0]: commands(part, addresses) for part in PAGE.split("\n## ")[1:]}
        self.setup = self.sections.pop("Set up the shell")
        assert broker.url in self.setup and broker.admin in self.setup

    def run(self, script):
        return run_script(self.setup + script, self.folder, self.variables)

    def follow(self, title, times=1):
        return self.run(self.sections.pop(title) * times)

    def get(self, path):
        return json.loads(self.run(f"admin GET {path}"))

    def backlog(self):
        return self.get("persistent/shop/orders/paid/stats")["subscriptions"]["billing"]["msgBacklog"]

    def messages(self, topic):
        lines = self.run(f"vela-client read shop/orders/{topic} -m earliest -n 0 --until-end --json --quiet").splitlines()
        fields = ("key", "properties", "value", "value_base64")
        return [[message.get(field) for field in fields] for message in map(json.loads, lines) if "topic" in message]


@pytest.fixture
def operator(make_broker, vela_binary, tmp_path):
    key = tmp_path / "secret.key"
    run(vela_binary, "tokens", "create-secret-key", "--output", key)
    token = run(vela_binary, "tokens", "create", "--secret-key", key, "--subject", "admin")
    broker = make_broker(arguments=[
        "--authentication-enabled=true", "--authorization-enabled=true", "--super-user-roles=admin", f"--token-secret-key=file://{key}",
        "--authentication-providers=org.apache.pulsar.broker.authentication.AuthenticationProviderToken",
        "--broker-delete-inactive-topics-enabled=false",
    ]).start()
    return Operator(broker, tmp_path, {"PATH": f"{vela_binary.absolute().parent}:{os.environ['PATH']}", "PULSAR_TOKEN": token})


def test_each_everyday_task_does_what_the_page_says(operator):
    assert "persistent://shop/orders/clicks-partition-2" in operator.follow("Create topics")
    operator.follow("Keep messages, and let a role in")
    assert operator.get("namespaces/shop/orders/retention")["retentionTimeInMinutes"] == 1440
    assert sorted(operator.get("namespaces/shop/orders/permissions")["billing"]) == ["consume", "produce"]

    output = operator.follow("Publish and read")
    assert (output.count("first"), output.count("third")) == (2, 1)
    output = operator.follow("Find out why a subscription waits")
    assert "no consumer" in output.lower() and '"billing": 2' in output and output.endswith("second"), output
    operator.follow("Skip messages")
    assert operator.backlog() == 1
    operator.follow("Deliver the last hour again")
    assert operator.backlog() == 3

    (operator.folder / "binary").write_bytes(b"\xff\x00\n")
    produce = "vela-client produce shop/orders/paid-billing-DLQ"
    operator.run(f"{produce} -k 'a key' -p 'why=a=b, $(c)' -m 'two\nlines\n' -m ''; {produce} -f binary")
    operator.follow("Replay dead letters", times=2)
    assert operator.backlog() == 6
    assert operator.messages("paid")[3:] == operator.messages("paid-billing-DLQ")

    operator.follow("Delete")
    assert operator.get("persistent/shop/orders") == ["persistent://shop/orders/paid-billing-DLQ"]
    assert operator.sections == {}
