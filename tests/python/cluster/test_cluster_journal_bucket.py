"""The journals in a bucket of another server, which has TLS and other keys."""

import os
import re
import ssl

import pytest

from certificates import Authority
from harness.bucket_proxy import Proxy
from harness.cluster import SUITE_FLAGS, cluster_with_minio
from harness.minio import Minio, credentials
from stored_data.stored_directory import connect

pytestmark = [pytest.mark.restart, pytest.mark.long]


class TlsProxy(Proxy):
    """Ends TLS, and keeps the headers of each PUT."""

    def __init__(self, upstream, identity):
        super().__init__(upstream)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*identity)
        self.listener = context.wrap_socket(self.listener, server_side=True, do_handshake_on_connect=False)
        self.puts = []

    def carry_out(self, client, request):
        if request.words[0] == "PUT":
            self.puts.append(request.headers)
        return super().carry_out(client, request)


def test_a_journal_with_its_own_endpoint_and_keys_outlasts_a_crash_and_a_restore(vela_binary, tmp_path, monkeypatch):
    authority = Authority(tmp_path)
    with cluster_with_minio(vela_binary, tmp_path, [*SUITE_FLAGS, "--shards=4"]) as cluster:
        with monkeypatch.context() as patch:
            patch.setattr("harness.minio.ACCESS_KEY", "only-for-journals")
            fast = cluster.stack.enter_context(Minio(tmp_path / "fast")).bucket()
            own = credentials(fast.port)
        proxy = cluster.stack.enter_context(TlsProxy(fast.port, authority.issue("bucket")))
        own |= {"AWS_ENDPOINT_URL": f"https://127.0.0.1:{proxy.port}", "AWS_REGION": "near", "AWS_CA_BUNDLE": authority.pem}
        variables = {f"VELA_JOURNAL_{name}": value for name, value in own.items()}
        monkeypatch.setattr("harness.bucket_broker.credentials", lambda port: credentials(port) | variables)
        cluster.flags.append(f"--journal-url=s3://{fast.name}/fast")

        broker, sent = cluster.add(), [os.urandom(300_000), os.urandom(300_000)]
        for payload in sent:
            client = connect(broker.start())
            client.subscribe("kept", "s").close()
            client.create_producer("kept").send(payload)
            client.close()
            broker.kill()
        cluster.destroy(keeps_addresses=True)
        cluster.run("restore", "--force")
        client = connect(broker.start())
        consumer = client.subscribe("kept", "s")
        assert [consumer.receive(20_000).data() for _ in sent] == sent
        client.close()
        cluster.run("check")

        assert not cluster.objects("journal") and "VELA_JOURNAL" not in broker.log(1000)
        assert {put["x-amz-content-sha256"] for put in proxy.puts} == {"UNSIGNED-PAYLOAD"}
        assert all(re.search(r"=only-for-journals/\d+/near/", put["authorization"]) for put in proxy.puts)
