"""Host names and IP addresses, as the three programs resolve and report them."""

import socket
import subprocess

import pytest

from harness.polling import LIMIT_SECONDS
from harness.ports import free_port
from publishing import topic_stats
from rawpulsar import RawConnection

pytestmark = pytest.mark.vela_only
NAME = "broker.vela.test"


@pytest.fixture
def with_nss_module(tmp_path):
    """The start of a command that runs in a private mount namespace. There /etc/hosts has NAME, but nsswitch.conf asks
    only for a module, so NAME resolves only in a program that does not try to load modules."""
    (tmp_path / "hosts").write_text(f"127.0.0.1 {NAME}\n")
    (tmp_path / "nsswitch.conf").write_text("hosts: absent\n")
    script = 'for file in hosts nsswitch.conf; do mount --bind "$0/$file" "/etc/$file" || exit; done; exec "$@"'
    command = ["unshare", "--map-root-user", "--mount", "--propagation", "private", "sh", "-c", script, str(tmp_path)]
    if subprocess.run([*command, "true"], check=False).returncode != 0:
        pytest.skip("needs a private mount namespace")
    return command


def test_no_program_loads_an_nss_module(vela_binary, make_broker, with_nss_module, topic):
    broker = make_broker(cores=1)
    broker.command = [*with_nss_module, *(NAME if word == "127.0.0.1" else word for word in broker.command)]
    broker.start()
    url, admin = (each.replace("127.0.0.1", NAME) for each in (broker.url, broker.admin))
    for program, *arguments in [
        ["vela", "why", "--admin-url", admin],
        ["vela-client", "produce", topic, "-m", "hello", "--url", url],
        ["vela-bench", "idle", "--connections", "1", "--hold", "0.1", "--url", url],
    ]:
        command = [*with_nss_module, vela_binary.with_name(program), *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_SECONDS, check=False)
        assert done.returncode == 0, done
    broker.kill()


def test_a_dual_stack_socket_gives_ipv4_clients_ipv4_addresses(make_broker, topic):
    try:
        socket.socket(socket.AF_INET6).close()
    except OSError:
        pytest.skip("needs IPv6")
    core_port = free_port()
    broker = make_broker(cores=1, arguments=["--core-ports", str(core_port)])
    broker.command[broker.command.index("127.0.0.1")] = "::ffff:127.0.0.1"
    assert broker.start().host == "127.0.0.1"
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        found = raw.request("LOOKUP", "LOOKUP_RESPONSE", topic=topic)
        assert found["brokerServiceUrl"] == f"pulsar://127.0.0.1:{core_port}"
        raw.producer(topic)
        assert topic_stats(broker, topic)["publishers"][0]["address"].lstrip("/").startswith("127.0.0.1:")
    broker.kill()
