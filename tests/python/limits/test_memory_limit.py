"""A broker at its memoryLimit refuses the tenant that has filled it, serves the others, starts again, and recovers."""

import json
import subprocess
import urllib.error
import urllib.request

import pytest

from harness.polling import eventually

pytestmark = [pytest.mark.restart, pytest.mark.vela_only]
MIB = 1 << 20
LARGE = {"k": "x" * 500_000}


def call(broker, method, path, body=None):
    """The status of an admin call. A refusal must name its reason."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"{broker.admin}/admin/v2/{path}", data, {"Content-Type": "application/json"}, method=method)
    try:
        with urllib.request.urlopen(request, timeout=60) as answer:
            return answer.status
    except urllib.error.HTTPError as error:
        assert error.code != 503 or b"short of memory" in error.read()
        return error.code


def test_a_full_broker_refuses_only_growth_of_the_large_tenant(make_broker):
    broker = make_broker(cores=1, arguments=["--memory-limit=64M", "--segment-size-mb=8"]).start()
    assert broker.metric("vela_memory_max_bytes") == 64 * MIB
    assert call(broker, "PUT", "namespaces/public/large") == 204

    def create(name):
        return call(broker, "PUT", f"persistent/public/large/{name}", LARGE)

    made = next(number for number in range(64) if create(number) == 503)
    assert made > 10 and broker.metric("vela_memory_refusals_total") > 0
    assert call(broker, "PUT", "persistent/pulsar/system/quiet") == 204
    assert call(broker, "POST", "namespaces/public/large/messageTTL", 60) == 204
    # A refused call of several steps leaves nothing behind that would hold up a deletion.
    assert call(broker, "PUT", "persistent/public/large/wide/partitions", 10_000) == 503
    assert any(call(broker, "PUT", f"namespaces/public/n{number}", {"properties": LARGE}) == 503 for number in range(32))
    why = subprocess.check_output([broker.command[0], "why", "--memory", "--admin-url", broker.admin], text=True)
    assert "of 64.0 MiB (" in why and "properties" in why and "Tenants that use the most: public " in why

    broker.kill()
    broker.start()
    assert broker.metric('vela_memory_used_bytes{kind="metadata"}') > 0
    assert any(create(f"later-{number}") == 503 for number in range(32))
    for number in range(made):
        assert call(broker, "DELETE", f"persistent/public/large/{number}") == 204
    eventually(lambda: create("again") == 204)
