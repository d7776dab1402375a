"""The README, word for word. It prints the time and the disk that both commands take."""

import json
import re
import shutil
import signal
import socket
import tempfile
import time
from pathlib import Path

import pytest

from harness.broker import Broker
from harness.children import STOP_LIMIT_SECONDS, run
from harness.ports import HOST
from harness.ready import parse_ready
from new_user import NewUser

PORTS = (6650, 8080)
#: It depends on all other libraries of the broker.
LIBRARIES = "target/*/*/deps/libvela_broker-*.rlib"


def measure(line, user, has_ended):
    """Waits for a command. The peak is that of the whole file system, so it is right only on a quiet machine."""
    def gigabytes(path):
        # A file of the running broker may vanish while `du` counts.
        return f"{int(run('du', '-sB1', path, allowed=(0, 1)).split()[0]) / 1e9:.1f} GB"

    began = time.monotonic()
    peak = before = shutil.disk_usage(user.clone).used
    while not has_ended():
        time.sleep(1)
        peak = max(peak, shutil.disk_usage(user.clone).used)
    print(f"{line.split()[0]}: {(time.monotonic() - began) / 60:.1f} minutes, and {(peak - before) / 1e9:.1f} GB more at the peak; "
          f"then the clone has {gigabytes(user.clone)} and the home {gigabytes(user.home)}")


def topics_by_namespace(broker):
    def listed(path):
        return json.loads(broker.http(f"/admin/v2/{path}"))

    return {
        namespace: listed(f"namespaces/{namespace}/topics?mode=ALL") + listed(f"persistent/{namespace}/partitioned")
        for tenant in listed("tenants") for namespace in listed(f"namespaces/{tenant}")
    }


def connections():
    """The two ports of each connection to the README's broker. One that was closed in good order stays listed for a minute."""
    tables = [Path("/proc/net", name) for name in ("tcp", "tcp6")]
    rows = [line.split()[1:3] for table in tables if table.exists() for line in table.read_text().splitlines()[1:]]
    pairs = {frozenset(int(end[-4:], 16) for end in ends) for ends in rows if all("0100007F:" in end for end in ends)}
    return {pair for pair in pairs if not pair.isdisjoint(PORTS)}


def send_a_message(user, readme):
    install = re.search(r"`(pip install .*?)`", readme)[1]
    (user.clone / "example.py").write_text(re.search(r"(?s)```python\n(.*?)```", readme)[1])
    output = user.run("example", f"python3 -m venv .venv; . .venv/bin/activate; {install}; python example.py")
    assert "b'hello'" in output.splitlines(), output


def follow_the_readme(user):
    assert int(user.run("id", "id -u")) != 0
    readme = (user.clone / "README.md").read_text()
    first, second = re.search(r"(?s)```sh\n(.*?)```", readme)[1].splitlines()

    serving = user.start("run", first)
    measure(first, user, lambda: serving.poll() is not None or parse_ready(user.output("run")))
    assert (ready := parse_ready(user.output("run"))), user.output("run")
    assert ready.url == f"pulsar://{HOST}:{PORTS[0]}", "the README's broker must listen on loopback only"
    broker = Broker(ready.url, ready.admin)
    expected = dict.fromkeys(topics_by_namespace(broker), []) | {"public/default": ["persistent://public/default/greetings"]}
    send_a_message(user, readme)
    own_files = "git status --porcelain; .venv/bin/pip freeze"
    before = user.run("files", own_files)
    assert (own_connections := connections())

    libraries = {path: path.stat().st_mtime_ns for path in user.clone.glob(LIBRARIES)}

    # What a user of the manual may have exported by now.
    testing = user.start(
        "test", second, VELA_DATA_DIR=str(user.clone / "data"), VELA_CORES="64", PULSAR_PREFIX_clusterName="mine", PULSAR_TOKEN="mine",
        PULSAR_URL=broker.url, PULSAR_WEB_URL=broker.admin, PULSAR_ADMIN_URL=broker.admin, AWS_PROFILE="mine",
        PGHOST=str(user.home), PGSSLMODE="verify-full", ETCDCTL_USER="mine:secret", HELM_NAMESPACE="mine",
    )
    seen = set()

    def has_ended():
        seen.update(connections())
        return testing.poll() is not None

    try:
        measure(second, user, has_ended)
    finally:
        print(user.output("test"))
    assert testing.returncode == 0
    assert libraries and {path: path.stat().st_mtime_ns for path in user.clone.glob(LIBRARIES)} == libraries, "the broker was built again"

    assert topics_by_namespace(broker) == expected
    assert seen - own_connections == set(), "something has connected to the user's broker"
    assert user.run("files", own_files) == before
    serving.send_signal(signal.SIGINT)
    assert serving.wait(STOP_LIMIT_SECONDS) == 0, user.output("run")


@pytest.mark.timeout(120 * 60)
def test_both_commands_pass_in_a_new_clone_and_the_tests_leave_its_broker_alone():
    for port in PORTS:
        try:
            socket.create_server((HOST, port)).close()
        except OSError as error:
            pytest.fail(f"the README's broker needs port {port}: {error.strerror}", pytrace=False)
    # Not tmp_path, which is closed to other users. It stays after a failure.
    folder = Path(tempfile.mkdtemp(prefix="readme-"))
    print(f"the clone and the logs are in {folder}")
    with NewUser(folder) as user:
        follow_the_readme(user)
    shutil.rmtree(folder)
