"""How `vela` and `vela-client` find a broker: contexts, wrong addresses, and what a newcomer sees first."""

import json
import re
import shlex
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pulsar
import pytest

from harness.children import run
from harness.polling import eventually

pytestmark = [pytest.mark.vela_only, pytest.mark.restart]


@pytest.fixture(scope="module")
def broker(make_broker):
    return make_broker(arguments=["--authentication-bootstrap", "--memory-limit=300M"]).start()


@pytest.fixture
def shell(vela_binary, tmp_path):
    def shell(line, code=0, **variables):
        program, *arguments = shlex.split(line)
        ended = subprocess.run([vela_binary.with_name(program), *arguments], env={"HOME": str(tmp_path)} | variables,
                               stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=90)
        assert ended.returncode == code, ended.stderr
        return ended.stdout + ended.stderr

    return shell


@pytest.fixture
def token(broker):
    return (broker.data / "auth/admin.token").read_text().strip()


@pytest.fixture
def saved(shell, broker):
    shell(f"vela context create prod --url {broker.url} --admin-url {broker.admin}/ --token file://{broker.data}/auth/admin.token")
    shell("vela context use prod")


def test_both_programs_use_a_context(shell, saved, broker, token, make_client, tmp_path):
    file = tmp_path / ".config/vela/contexts.json"
    assert (file.stat().st_mode & 0o777, file.parent.stat().st_mode & 0o777) == (0o600, 0o700)
    assert token not in shell("vela context list") + shell("vela context list --json")
    shell("vela subscriptions create t s")
    shell("vela-client produce t -m hello")
    assert make_client(authentication=pulsar.AuthenticationToken(token)).subscribe("t", "s").receive(60_000).data() == b"hello"
    shell("vela why")
    shell("vela subscriptions create letters s")
    shell("vela-client replay letters -s s --dry-run")
    shell(f"vela topics list --admin-url {broker.admin}")
    assert "401" in shell("vela topics list --token wrong", 1) and "401" in shell("vela topics list", 1, PULSAR_TOKEN="wrong")
    assert "uthentication" in shell("vela-client produce t -m a", 1, PULSAR_TOKEN="wrong")

    create = f"vela context create guest --admin-url {broker.admin}"
    shell(f"{create} --dry-run")
    shell(create, PULSAR_TOKEN=token)
    assert "already exists" in shell(create, 1) and "already exists" in shell(f"{create} --if-not-exists")
    assert "401" in shell("vela topics --context guest list", 1)
    assert "has no --url" in shell("vela-client --context guest produce t -m a", 2)
    shell("vela context change guest --token env:NEW", NEW=token)
    shell("vela topics list --context guest")
    for line, code in ("vela status --context typo", 2), ("vela-client read t --context typo", 2), ("vela context use typo", 1):
        assert "typo" in shell(line, code)
    shell("vela context delete prod")
    shell("vela context delete prod", 1)
    shell("vela context delete prod --if-exists")
    assert json.loads(file.read_text())["current"] is None
    file.chmod(0o644)
    assert "chmod 600" in shell("vela topics list --context guest", 2)


def test_the_token_of_a_context_goes_to_no_other_address(shell, saved, broker, token, make_broker, tmp_path):
    heard = []

    class Recorder(BaseHTTPRequestHandler):
        def do_GET(self):
            heard.append(self.headers["Authorization"])
            self.send_error(403)

        def log_message(self, *_):
            pass

    with HTTPServer(("127.0.0.1", 0), Recorder) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        other = f"http://127.0.0.1:{server.server_port}"
        try:
            shell(f"vela tenants list --admin-url {other}", 1)
            shell("vela tenants list", 1, PULSAR_WEB_URL=other)
            for line in ("vela tenants list --context prod", "vela-client replay t -s s"):
                assert "not the address of the context" in shell(line, 2, PULSAR_WEB_URL=other)
            copy = f"vela-client copy t --state-dir {tmp_path}/state --to-url {broker.url} --operation-timeout 1s"
            assert "not the address of the context" in shell(f"{copy} --admin-url {other} --to-admin-url {broker.admin}", 2)
            shell(f"vela-client replay t -s s --url {broker.url} --admin-url {other} --operation-timeout 1s", 1)
            shell(f"{copy} --admin-url {broker.admin} --to-admin-url {other}", 1)
        finally:
            server.shutdown()
    assert len(heard) >= 3 and set(heard) == {None}
    # The same broker under another name would accept the token if it were sent.
    alias = broker.url.replace("127.0.0.1", "localhost")
    assert "uthentication" in shell(f"vela-client produce t -m a --url {alias}", 1)
    assert "uthentication" in shell("vela-client produce t -m a", 1, PULSAR_URL=alias)


def test_a_wrong_address_gets_an_error_that_names_the_right_port(shell, broker):
    binary, web = broker.url.removeprefix("pulsar://"), broker.admin.removeprefix("http://")
    for url, code in (f"http://{binary}", 1), (f"https://{binary}", 1), (f"https://{web}", 1), (broker.url, 2), (web, 2):
        assert "the web port is http://HOST:8080" in shell(f"vela status --admin-url {url}", code), url
    for url, code in (f"pulsar://{web}", 2), (f"pulsar+ssl://{web}", 1), (f"pulsar+ssl://{binary}", 1), (broker.admin, 2), (binary, 2):
        error = shell(f"vela-client produce t -m a --url {url} --operation-timeout {'1s' if code == 1 else '60s'}", code)
        assert "the binary port is pulsar://HOST:6650" in error, url
    for url, code in (f"http://{binary}", 1), (broker.url, 2):
        assert "the web port is http://HOST:8080" in shell(f"vela-client replay t -s s --url {broker.url} --admin-url {url}", code)
    assert "pulsar://HOST:6650" in shell(f"vela context create c --url {broker.admin}", 2)
    eventually(lambda: "the peer speaks HTTP, but this is the binary port" in broker.log_path.read_text())


def test_the_help_and_the_log_say_what_a_newcomer_needs(vela_binary, broker):
    help = run(vela_binary, "--help")
    assert "`vela-client`" in help and re.search(r"\nRun a broker:\n  broker +Run the broker", help)
    version = run(vela_binary, "--version").split()[1]
    eventually(lambda: f"Vela {version} runs with a memory limit of 300 MiB" in broker.log_path.read_text())
