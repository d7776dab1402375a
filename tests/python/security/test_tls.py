"""TLS on both ports, without authentication."""

import http.client
import json
import random
import shutil
import socket
import ssl
import urllib.request
from urllib.parse import urlparse

import pulsar
import pytest

from certificates import EC, RSA, Authority
from harness.polling import eventually
from harness.ports import free_port
from rawpulsar import RawConnection, frames
from rawpulsar.connection import ConnectionClosed
from tokens import openssl

pytestmark = pytest.mark.vela_only
TLS_MEMORY = 'vela_buffer_memory_bytes{holder="tls"}'


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path)


@pytest.fixture
def start(make_broker, authority):
    """Starts brokers with TLS, which must stop in good order at the end."""
    started = []

    def start_one(*arguments, kind=EC, **options):
        started.append(make_broker(arguments=[*authority.broker_arguments(kind), *arguments], **options).start())
        return started[-1]

    yield start_one
    assert all(broker.stop() == 0 for broker in started)


def dial(url, context=None):
    raw = RawConnection("127.0.0.1", urlparse(url).port)
    if context:
        raw.socket = context.wrap_socket(raw.socket, server_hostname="localhost", suppress_ragged_eofs=False)
    return raw


def get(url, context):
    with urllib.request.urlopen(url, context=context, timeout=60) as answer:
        return json.load(answer)


def lookup(url, context, topic):
    with dial(url, context) as raw:
        raw.connect()
        found = raw.request("LOOKUP", "LOOKUP_RESPONSE", topic=topic)
        return found.get("brokerServiceUrl"), found.get("brokerServiceUrlTls"), found["proxy_through_service_url"]


@pytest.mark.parametrize("io_uring, version", [("auto", "TLSv1.3"), ("off", "TLSv1.2")])
def test_all_sizes_pass_a_broker_without_plain_ports(start, authority, make_client, topic, io_uring, version):
    broker = start("--port", "off", "--web-port", "off", "--io-uring", io_uring, "--tls-protocols", version,
                   "--in-progress-request-frame-memory-limit-enabled", "enabled",
                   "--max-message-publish-buffer-size-in-mb", "1", kind=RSA, cores=2)
    assert (broker.url, broker.admin) == (broker.url_tls, broker.admin_tls)
    by_binary, by_https = (make_client(url, tls_trust_certs_file_path=authority.pem, tls_validate_hostname=True)
                           for url in (broker.url_tls, broker.admin_tls))
    consumer, producer = by_https.subscribe(topic, "sub"), by_binary.create_producer(topic)
    payloads = [random.Random(size).randbytes(size) for size in [*range(0, 70_000, 1111), 5_000_000, *range(200)]]
    for payload in payloads:
        producer.send_async(payload, None)
    assert all(consumer.receive(60_000).data() == payload for payload in payloads)
    by_binary.close()
    by_https.close()


@pytest.mark.parametrize("io_uring", ["auto", "off"])
def test_a_consumer_that_reads_late_gets_everything_and_buffers_are_counted(start, authority, topic, io_uring):
    # No PING may come to the rescue of a core that has gone to sleep with deliveries left.
    broker = start("--io-uring", io_uring, "--keep-alive-interval-seconds", "3600")
    with dial(broker.url_tls, authority.context()) as reader, dial(broker.url) as writer:
        reader.connect()
        reader.subscribe(topic)
        reader.flow(100)
        writer.connect()
        writer.producer(topic)
        for number in range(16):
            writer.publish(bytes([number]) * 1_000_000, number, checksum="none")
        assert eventually(lambda: broker.metric(TLS_MEMORY)) <= 65 * 1024
        assert all(m.rest.endswith(bytes([n]) * 1_000_000) for n, m in enumerate(reader.messages(16)))
        eventually(lambda: broker.metric(TLS_MEMORY) == 0)


def test_https_carries_large_bodies_and_its_buffers_are_counted(start, authority, topic):
    broker = start("--max-message-size", "20000000")
    payload, path = random.Random(1).randbytes(16_000_000), f"/admin/v2/{topic.replace(':/', '')}"
    with dial(broker.url) as writer:
        writer.connect()
        writer.subscribe(topic)
        writer.producer(topic)
        writer.publish(payload, checksum="none")
    web = http.client.HTTPSConnection("localhost", urlparse(broker.admin_tls).port, context=authority.context())
    web.request("GET", f"{path}/examinemessage?initialPosition=earliest&messagePosition=1")
    assert eventually(lambda: broker.metric(TLS_MEMORY)) <= 17 * 1024
    assert web.getresponse().read() == payload
    body = " " * 900_000 + '{"allowedClusters": ["standalone"]}'
    web.request("PUT", "/admin/v2/tenants/large", body, {"Content-Type": "application/json"})
    assert web.getresponse().status == 204
    eventually(lambda: broker.metric(TLS_MEMORY) == 0)
    web.close()


def test_handshakes_are_bounded_in_bytes_on_both_ports(start):
    broker = start()
    # A ClientHello that announces 60,000 bytes, in records of 4 KiB.
    records = [b"\x16\x03\x01\x10\x00" + head.ljust(4096, b"\0") for head in [b"\x01\x00\xea\x60", *[b""] * 5]]
    for url in broker.url_tls, broker.admin_tls:
        with dial(url) as raw:
            raw.write(b"".join(records))
            raw.expect_closed()
    eventually(lambda: broker.metric("vela_tls_handshake_failures_total") == 2)


def test_records_may_trickle_and_the_broker_ends_with_close_notify(start, authority, topic):
    broker = start()
    with dial(broker.url_tls, authority.context()) as raw:
        raw.connect()
        raw.producer(topic)
        frame = bytearray(frames.send_frame(frames.entry_bytes(bytes(30_000)), producer_id=1, sequence_id=0))
        eventually(lambda: raw.write(bytes([frame.pop(0)])) or broker.metric("vela_frame_trickles_total"))
        raw.write(frame)
        raw.expect("SEND_RECEIPT")
        raw.expect_alive()
        broker.process.terminate()
        # An end without close_notify would be an SSLEOFError.
        with pytest.raises(ConnectionClosed, match="closed by the broker"):
            while True:
                raw.next()


def test_lookups_carry_both_urls(start, authority, topic):
    port, context = free_port(), authority.context()
    outside = f"pulsar+ssl://localhost:{port}"
    broker = start("--advertised-listeners", f"out:{outside}", "--bind-addresses", f"out:pulsar+ssl://127.0.0.1:{port}")
    assert lookup(broker.url, None, topic) == (broker.url, broker.url_tls, True)
    assert lookup(broker.url_tls, context, topic) == (broker.url, broker.url_tls, True)
    assert lookup(outside, context, topic) == (None, outside, False)
    urls = [broker.url, broker.url_tls, broker.admin, broker.admin_tls]
    found = get(f"{broker.admin_tls}/lookup/v2/topic/{topic.replace('://', '/')}", context)
    assert [found[name] for name in ("brokerUrl", "brokerUrlTls", "httpUrl", "httpUrlTls")] == urls
    found = get(f"{broker.admin}/admin/v2/clusters/standalone", None)
    assert [found[name] for name in ("brokerServiceUrl", "brokerServiceUrlTls", "serviceUrl", "serviceUrlTls")] == urls


@pytest.mark.parametrize("required", [False, True])
def test_client_certificates(start, authority, make_client, topic, tmp_path_factory, required):
    broker = start("--tls-require-trusted-client-cert-on-connect", str(required))
    stranger = Authority(tmp_path_factory.mktemp("other")).issue("app")
    refused = [stranger, None] if required else [stranger]
    for identity in refused:
        for url in (broker.url_tls, broker.admin_tls):
            with pytest.raises((ssl.SSLError, ConnectionResetError)), dial(url, authority.context(identity)) as raw:
                raw.socket.recv(1)
    eventually(lambda: broker.metric("vela_tls_handshake_failures_total") == 2 * len(refused))
    client = make_client(broker.admin_tls, tls_trust_certs_file_path=authority.pem,
                         authentication=pulsar.AuthenticationTLS(*authority.issue("app")))
    client.create_producer(topic).send(b"mutual")
    client.close()


def test_renewed_files_are_served_once_they_fit_and_connections_stay(start, authority, tmp_path):
    broker = start("--tls-cert-refresh-check-duration-sec", "1")

    def served(url):
        with dial(url, authority.context()) as raw:
            return raw.socket.getpeercert()["subject"][0][0][1]

    with dial(broker.url_tls, authority.context()) as old:
        old.connect()
        pem, key = authority.issue("renewed")
        shutil.copy(pem, tmp_path / "broker.pem")
        eventually(lambda: broker.metric("vela_tls_certificates_stale") == 1)
        assert served(broker.url_tls) == "broker"
        openssl("pkey", "-traditional", "-in", key, "-out", tmp_path / "broker.key")
        eventually(lambda: broker.metric("vela_tls_certificates_stale") == 0)
        assert served(broker.url_tls) == served(broker.admin_tls) == "renewed"
        old.expect_alive()


def test_versions_and_ciphers_are_chosen_for_each_port(start, authority):
    broker = start("--tls-protocols", "TLSv1.2,TLSv1.1", "--web-service-tls-protocols", "TLSv1.3",
                   "--tls-ciphers", "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, TLS_CHACHA20_POLY1305_SHA256")
    with dial(broker.url_tls, authority.context()) as binary, dial(broker.admin_tls, authority.context()) as web:
        assert binary.socket.cipher()[:2] == ("ECDHE-ECDSA-AES128-GCM-SHA256", "TLSv1.2")
        assert web.socket.cipher()[:2] == ("TLS_CHACHA20_POLY1305_SHA256", "TLSv1.3")


def test_half_open_handshakes_make_room_for_clients(start, authority, topic):
    broker = start("--max-unauthenticated-connections-per-ip", "4", "--max-http-server-connections", "8")
    with dial(broker.url_tls, authority.context()) as established:
        established.connect()
        silent = [socket.create_connection(("127.0.0.1", urlparse(url).port), 60)
                  for url in (broker.url_tls, broker.admin_tls) * 20]
        assert lookup(broker.url_tls, authority.context(), topic)
        assert get(f"{broker.admin_tls}/admin/v2/clusters", authority.context()) == ["standalone"]
        assert broker.metric("vela_unauthenticated_evictions_total") == 17
        assert all(each.recv(1) == b"" for each in silent[:34])
        established.expect_alive()
    for each in silent:
        each.close()
    eventually(lambda: broker.metric("vela_unauthenticated_connections") == 0)


@pytest.mark.parametrize("arguments, fault", [
    (["--port-tls", "0"], "tlsCertificateFilePath is not"),
    (["--port", "off"], "brokerServicePortTls are both off"),
    (["--tls-enabled"], "no port has TLS"),
])
def test_settings_that_cannot_work_refuse_the_start(make_broker, arguments, fault):
    with pytest.raises(RuntimeError, match=fault):
        make_broker(arguments=arguments).start()
