"""Runs the commands of docs/tasks.md and docs/job-queue.md as they are printed; the former against a broker that requires a token."""

import json
import os
import re
import sys

import pytest

from harness.children import run, spawn
from harness.manual import commands, run_script
from harness.polling import eventually
from harness.programs import ROOT

pytestmark = [pytest.mark.vela_only, pytest.mark.restart]

PAGE = (ROOT / "docs/tasks.md").read_text()
JOB_QUEUE = (ROOT / "docs/job-queue.md").read_text()


class Operator:
    """A shell that is set up as the page says. `sections` are those that it has not followed yet."""

    def __init__(self, broker, folder, variables):
        self.folder, self.variables = folder, variables
        addresses = {"pulsar://127.0.0.1:6650": broker.url, "http://127.0.0.1:8080": broker.admin}
        self.sections = {part.split("\n")[0]: commands(part, addresses) for part in PAGE.split("\n## ")[1:]}
        self.setup = self.sections.pop("Set up the shell").replace("vela status\n", "")
        assert self.sections.pop("Check a change") == ""
        assert broker.url in self.setup and broker.admin in self.setup

    def run(self, script):
        return run_script(self.setup + script, self.folder, self.variables)

    def follow(self, title):
        return self.run(self.sections.pop(title))

    def get(self, path):
        return json.loads(self.run(f"vela api GET {path}"))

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
    return Operator(broker, tmp_path, {"PATH": f"{vela_binary.absolute().parent}:{os.environ['PATH']}", "PULSAR_TOKEN": token,
                                       "HOME": str(tmp_path)})


def test_each_everyday_task_does_what_the_page_says(operator):
    assert operator.follow("Create topics").splitlines()[-2:] == ["persistent://shop/orders/clicks", "persistent://shop/orders/paid"]
    assert operator.get("persistent/shop/orders/clicks/partitions")["partitions"] == 3
    operator.follow("Keep messages, and let a role in")
    assert operator.get("namespaces/shop/orders/retention")["retentionTimeInMinutes"] == 1440
    assert sorted(operator.get("namespaces/shop/orders/permissions")["billing"]) == ["consume", "produce"]

    output = operator.follow("Publish and read")
    assert (output.count("first"), output.count("third")) == (2, 1)
    assert eventually(lambda: re.search(r"billing +2 +\S+ +\(none\)", operator.run("vela consumers")))
    assert operator.follow("Find a lagging consumer").count("(none)") == 2
    assert re.search(r"local +true +pulsar://", operator.follow("Save a connection"))
    output = operator.follow("Find out why a subscription waits")
    assert "no consumer" in output.lower() and re.search(r"billing +Exclusive +0 +2 ", output) and output.endswith("second"), output
    operator.follow("Skip messages")
    assert operator.backlog() == 1
    operator.follow("Deliver the last hour again")
    assert operator.backlog() == 3

    (operator.folder / "binary").write_bytes(b"\xff\x00\n")
    produce = "vela-client produce shop/orders/paid-billing-DLQ"
    operator.run(f"{produce} -k 'a key' -p 'why=a=b, $(c)' -m 'two\nlines\n' -m ''; {produce} -f binary")
    operator.follow("Replay dead letters")
    assert operator.backlog() == 6
    assert operator.messages("paid")[3:] == operator.messages("paid-billing-DLQ")

    operator.follow("Delete")
    assert operator.get("persistent/shop/orders") == ["persistent://shop/orders/paid-billing-DLQ"]
    assert operator.sections == {}


def test_the_policies_of_the_page_on_retention_can_be_set_in_its_order(operator):
    page = (ROOT / "docs/retention.md").read_text()
    inline = re.findall(r"`(vela (?:policies|api) [^`]+)`", page)
    operator.run("vela topics create orders\n" + commands(page, {"vela": "vela"}) + "\n".join(inline))
    levels = operator.get("persistent/public/default/orders/policyLevels")
    assert (levels["messageTTL"]["namespace"], levels["subscriptionExpirationTime"]["namespace"]) == (3600, 7 * 1440)
    assert (levels["destination_storage"]["namespace"]["limitSize"], levels["message_age"]["topic"]["limitTime"]) == (500 << 20, 3600)


def test_the_job_queue_of_the_manual_works_from_start_to_end(make_broker, vela_binary, tmp_path, request):
    broker = make_broker().start()
    operator = Operator(broker, tmp_path, {"PATH": f"{vela_binary.absolute().parent}:{os.environ['PATH']}"})
    blocks = re.findall(r"```\w+\n(.*?)```", JOB_QUEUE.replace("pulsar://127.0.0.1:6650", broker.url), re.DOTALL)
    create, schedule, cancel, work, replay, dialogue = blocks

    def backlogs():
        stats = (json.loads(broker.http(f"/admin/v2/persistent/public/default/{topic}/stats")) for topic in ("jobs", "jobs-DLQ"))
        return [subscription["msgBacklog"] for each in stats for subscription in each["subscriptions"].values()]

    operator.run(create)
    # The client logs to standard output.
    run(sys.executable, "-c", f"def print(*id): open(r'{tmp_path}/id', 'w').write('LEDGER=%d ENTRY=%d' % id)\n{schedule}")
    assert json.loads(operator.run(f". ./id; {cancel}"))["due"][-1]["entries"] == 1
    assert backlogs() == [1, 0]
    failing = "def run(job): open('runs', 'ab').write(job + b';'); open('mended')\n"
    worker = spawn([sys.executable, "-c", failing + work], cwd=tmp_path)
    request.addfinalizer(worker.wait)
    request.addfinalizer(worker.kill)
    eventually(lambda: backlogs() == [0, 1], "the job is a dead letter")
    (tmp_path / "mended").touch()
    assert operator.run(f"echo y | {replay}") == dialogue.replace("] y\n", "] ")
    eventually(lambda: backlogs() == [0, 0], "the job is done")
    assert (tmp_path / "runs").read_text() == "send the invoice;" * 4


def test_the_guide_to_schemas_evolves_a_schema(operator):
    page = (ROOT / "docs/schemas.md").read_text()
    # `protoc` is not installed; test_daily_work.py uploads descriptor sets.
    output = operator.run(commands(re.sub(r"(?s)## Protobuf.*?\n## ", "## ", page), {"vela": "vela"}))
    assert re.search(r'"amount": ?9.5', output) and "field currency of Order has no default" in output and "\nrefused\n" in output
    assert re.search(r"(?m)^currency +added", output) and "version 1 (AVRO) -> absent" in output


def test_the_commands_of_the_page_on_compaction_run(operator):
    script = commands((ROOT / "docs/compaction.md").read_text(), {"vela": "vela"})
    assert "removed 1 message " in operator.run(f"vela-client produce prices -k tea -m 1 -m 2\n{script}")


def test_the_recipe_for_tests_without_docker_passes(vela_binary, tmp_path):
    [recipe] = re.findall(r"(?s)```python\n(.*?)```", (ROOT / "docs/testing.md").read_text())
    (tmp_path / "test_orders.py").write_text(recipe)
    variables = {"PATH": f"{vela_binary.absolute().parent}:{os.environ['PATH']}"}
    assert "1 passed" in run_script(f"{sys.executable} -m pytest --basetemp=temporary test_orders.py", tmp_path, variables)
