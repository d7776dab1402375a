"""Who may open a WebSocket, and what a socket can make the broker hold."""

import contextlib
import os
import re
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pulsar
import pytest

from certificates import Authority
from harness.polling import eventually
from helpers.raw_websocket import PING, PONG, TEXT, Refused, WebSocket, encoded, frame, header, payload_of
from helpers.secured import COMMANDS, NAMESPACE, TOPIC, answer, secured_broker
from helpers.web_port import WebPort, path_of
from rawpulsar import RawConnection, entry_bytes, send_frame
from rawpulsar.frames import command_frame
from secure_broker import PASSWORD, ROLE, secure_broker
from tokens import bearer

pytestmark = pytest.mark.vela_only

PRODUCER, CONSUMER, READER = (f"v2/{kind}/{path_of(TOPIC)}" for kind in ("producer", "consumer", "reader"))
OPEN = "persistent://public/default/t"
MIB = 1 << 20


@pytest.fixture(scope="module")
def secured(make_broker, tmp_path_factory):
    arguments = ("--proxy-roles", "proxy", "--http-allowed-origins", "https://app.example", "--sync", "never")
    with secured_broker(make_broker, tmp_path_factory.mktemp("key"), *arguments) as broker:
        yield broker


@pytest.fixture
def guarded(secured):
    port = WebPort(secured.process)
    yield port
    port.close()


@pytest.fixture
def start(make_broker):
    """Starts a broker with these arguments, and returns its web port."""
    ports = []

    def started(*arguments, **options):
        ports.append(WebPort(make_broker(arguments=["--sync", "never", *arguments], **options).start()))
        return ports[-1]

    yield started
    for port in ports:
        port.close()


def status_of(web, path, **options):
    try:
        web.open(path, **options).close()
        return 101
    except Refused as refused:
        return refused.status


def test_each_role_gets_what_it_may(secured, guarded):
    roles = ["wrong", "expired", "stranger", "producer", "consumer", "admin"]
    for path, expected in [
        (f"{PRODUCER}?", [401, 401, 403, 101, 403, 101]),
        (f"{CONSUMER}/s?", [401, 401, 403, 403, 101, 101]),
        (f"{READER}?", [401, 401, 403, 403, 101, 101]),
        (f"v3/consumer/s?topics={TOPIC}&", [401, 401, 403, 403, 101, 101]),
        (f"v3/consumer/s?topics={TOPIC},persistent://other/ns/t&", [401, 401, 403, 403, 403, 403]),
        (f"v3/consumer/s?topicsPattern={TOPIC}.*&", [401, 401, 403, 403, 101, 101]),
        (f"{CONSUMER}/d?subscriptionType=Shared&maxRedeliverCount=1&", [401, 401, 403, 403, 403, 101]),
        (f"{PRODUCER}?producerName=pulsar.repl.west&", [401, 401, 403, 403, 403, 101]),
    ]:
        assert [status_of(guarded, f"{path}token={secured.token(role)}") for role in roles] == expected, path
        assert status_of(guarded, path) == 401


def test_a_reader_is_admitted_where_subscriptions_must_begin_with_the_role(secured, guarded):
    secured.do("POST", f"{NAMESPACE}/subscriptionAuthMode", "Prefix")
    try:
        assert [status_of(guarded, f"{READER}?token={secured.token(role)}") for role in ("consumer", "producer")] == [101, 403]
    finally:
        secured.do("POST", f"{NAMESPACE}/subscriptionAuthMode", "None")


def test_a_token_is_taken_from_the_query_only_for_sockets_without_a_header(secured, guarded):
    token = secured.token("producer")
    assert status_of(guarded, PRODUCER, headers=bearer(token)) == 101
    assert status_of(guarded, f"{PRODUCER}?token=Bearer%20{token}") == 101
    refused = guarded.refusal(f"{PRODUCER}?token={token}", headers=bearer(secured.token("wrong")))
    assert refused.status == 401 and token not in refused.text
    assert guarded.call("GET", f"/admin/v2/tenants?token={secured.token('super')}")[0] == 401


def test_a_proxy_acts_with_the_rights_of_its_client(secured, guarded):
    for original, produces, consumes in [("producer", 101, 403), ("consumer", 403, 101)]:
        headers = bearer(secured.token("proxy")) | {"X-Original-Principal": original}
        assert status_of(guarded, PRODUCER, headers=headers) == produces
        assert status_of(guarded, f"v3/consumer/p?topics={TOPIC}", headers=headers) == consumes


def test_pages_of_other_origins_need_to_be_listed(secured, guarded):
    path = f"{PRODUCER}?token={secured.token('producer')}"
    origins = {secured.process.admin: 101, "https://app.example": 101, "https://other.example": 403, "null": 403}
    assert {origin: status_of(guarded, path, headers={"Origin": origin}) for origin in origins} == origins


def test_a_socket_ends_with_its_token(secured, guarded):
    producer = guarded.open(f"{PRODUCER}?token={secured.key.token('producer', expires_in=3)}")
    closed = producer.end()
    assert (closed.code, closed.reason) == (1008, "The token has expired")


def test_a_socket_ends_with_its_permission(secured, guarded):
    secured.do("POST", f"{NAMESPACE}/permissions/guest", ["produce", "consume"])
    producer, consumer = (guarded.open(f"{path}?token={secured.token('guest')}") for path in (PRODUCER, f"{CONSUMER}/g"))
    secured.do("DELETE", f"{NAMESPACE}/permissions/guest")
    assert consumer.end().code == 1008
    assert producer.ask({"payload": ""})["result"] == "send-error:8"
    assert producer.end().code == 1008


def test_pulsars_websocket_proxy_logs_in_with_its_own_rights(secured):
    produce = command_frame("PRODUCER", **COMMANDS["PRODUCER"][1])
    for role, expected in [("proxy", "PRODUCER_SUCCESS"), ("producer", "PRODUCER_SUCCESS"), ("consumer", "ERROR AuthorizationError")]:
        with secured.connect(role, original_principal="__websocket_dummy_original_principle") as connection:
            assert answer(connection, produce) == expected, role


def test_a_forwarded_client_with_the_name_of_the_placeholder_gets_no_rights(secured):
    name = "__websocket_dummy_original_principle"
    forwarded = {"original_principal": name, "original_auth_method": "token", "original_auth_data": secured.token(name)}
    with secured.connect("proxy", **forwarded) as connection:
        assert answer(connection, command_frame("PRODUCER", **COMMANDS["PRODUCER"][1])) == "ERROR AuthorizationError"


def test_the_login_of_the_web_port_is_refused_on_the_binary_port(secured):
    connect = secured.credentials("nobody") | {"auth_method_name": "web", "auth_data": b'["super",null]'}
    with secured.open() as connection:
        assert answer(connection, command_frame("CONNECT", **connect)) == "ERROR AuthenticationError"


def test_certificates_and_passwords_over_https(vela_binary):
    with secure_broker(str(vela_binary)) as broker:
        url, context = f"{broker.admin_tls}/ws/v2/%s/{path_of(OPEN)}", broker.authority.context
        consumer = WebSocket(url % "consumer" + "/s", tls=context((broker.facts["certificate"], broker.facts["key"])))
        password = {"Authorization": f"Basic {encoded(f'{ROLE}:{PASSWORD}'.encode())}"}
        producer, payload = WebSocket(url % "producer", password, context()), os.urandom(300_000)
        producer.publish(payload)
        assert payload_of(consumer.receive()) == payload
        producer.close(), consumer.close()


def test_the_api_can_be_turned_off(start):
    assert start("--web-socket-service-enabled", "false").refusal(f"v2/producer/{path_of(OPEN)}").status == 404


def test_no_plain_binary_port_is_needed(start, tmp_path):
    web = start(*Authority(tmp_path).broker_arguments(), "--port", "off")
    consumer = web.consumer(OPEN)
    web.producer(OPEN).publish(b"x")
    assert payload_of(consumer.receive()) == b"x"


@pytest.mark.parametrize("limit", [("--max-http-server-connections", "4"), ("--broker-max-connections-per-ip", "2"),
                                   ("--broker-max-connections", "2")])
def test_sockets_are_limited_and_leave_room_for_the_admin_api(start, limit):
    web, path = start(*limit), f"v2/producer/{path_of(OPEN)}"
    first, _ = web.open(path), web.open(path)
    assert web.refusal(path).status == 429
    shown = {each["address"] for each in web.admin("GET", f"{OPEN}/stats")["publishers"]}
    assert shown == {f"/127.0.0.1:{each.socket.getsockname()[1]}" for each in web.sockets}
    first.close()
    eventually(lambda: status_of(web, path) == 101)


@pytest.mark.parametrize("limit", ["--broker-max-connections", "--broker-max-connections-per-ip"])
def test_sockets_and_the_binary_port_share_a_limit(start, limit):
    web, path = start(limit, "2"), f"v2/producer/{path_of(OPEN)}"
    with RawConnection(web.broker.host, web.broker.port) as first:
        first.connect()
        web.open(path)
        assert web.refusal(path).status == 429
        with RawConnection(web.broker.host, web.broker.port) as refused:
            refused.expect("ERROR", message="Reached the maximum number of connections")
    eventually(lambda: status_of(web, path) == 101)


def test_the_limits_of_a_topic_apply(start):
    web = start("--max-message-size", "4096", "--max-producers-per-topic", "1")
    refused = web.producer(OPEN).ask({"payload": encoded(bytes(5000))})
    assert refused["result"] == "send-error:8" and "4096" in refused["errorMsg"]
    assert web.refusal(f"v2/producer/{path_of(OPEN)}").status == 409


def test_pings_keep_a_socket_open_and_a_full_window_does_not_end_it(start):
    web = start("--web-socket-session-idle-timeout-millis", "2500", "--web-socket-ping-duration-seconds", "1",
                "--keep-alive-interval-seconds", "2")
    consumer, silent = web.consumer(OPEN, "pullMode=true"), web.producer(OPEN)
    silent.publish(b"first", b"second")
    # Longer than the core waits for the answer to a PING, which is stuck behind the second message.
    for _ in range(6):
        assert consumer.next_frame() == (PING, b"PING")
        consumer.socket.sendall(frame(PONG, b"PING"))
    assert silent.end().code == 1001
    consumer.send({"type": "permit", "permitMessages": 2})
    frames = [consumer.next_frame() for _ in range(3)]
    assert [opcode for opcode, _ in frames].count(TEXT) == 2


def resident(web):
    status = Path(f"/proc/{web.broker.process.pid}/status").read_text()
    return int(re.search(r"RssAnon:\s+(\d+)", status)[1]) << 10


def outbound(web):
    return float(re.search(r'\{holder="outbound"\} (\S+)', web.broker.http("/metrics"))[1])


def stalled_reader(web):
    reader = web.reader(OPEN, "messageId=earliest")
    reader.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    return reader


@pytest.mark.parametrize("compression", ["NONE", "ZSTD"])
def test_sockets_that_do_not_read_cost_bounded_memory(start, compression):
    """20 readers may each be sent 60 messages of 2 MiB, which is 2.4 GiB."""
    web, payload = start("--buffer-memory", "64"), bytes(2 * MIB)
    client = pulsar.Client(web.broker.url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
    client.subscribe(OPEN, "keep").close()
    producer = client.create_producer(OPEN, compression_type=getattr(pulsar.CompressionType, compression))
    for _ in range(60):
        producer.send(payload)
    client.close()
    before = resident(web)
    readers = [stalled_reader(web) for _ in range(20)]
    eventually(lambda: outbound(web) >= 6 * MIB, "the messages that wait for the sockets are counted")
    small = web.consumer(f"{OPEN}-small")
    web.producer(f"{OPEN}-small").publish(b"passes")
    assert payload_of(small.receive()) == b"passes"

    def open_readers():
        assert resident(web) - before < 100 * MIB
        return len(web.admin("GET", f"{OPEN}/subscriptions")) - 1

    # Others wait for the pool, so those that hold it are closed.
    eventually(lambda: open_readers() < len(readers))
    web.close()
    eventually(lambda: open_readers() == 0 and outbound(web) == 0)
    assert payload_of(web.reader(OPEN, "messageId=earliest").receive()) == payload


def publish_chunks(web, chunks):
    """Each chunk is (message, number, of) and has 1 MiB."""
    with RawConnection(web.broker.host, web.broker.port) as raw:
        raw.connect()
        raw.subscribe(OPEN, "keep", "Shared")
        raw.producer(OPEN)
        for sequence, (message, number, of) in enumerate(chunks):
            entry = entry_bytes(bytes([message]) * MIB, "none", sequence_id=sequence, uuid=f"m{message}", chunk_id=number,
                                num_chunks_from_msg=of, total_chunk_msg_size=of * MIB)
            raw.write(send_frame(entry, producer_id=1, sequence_id=sequence, num_messages=1, is_chunk=True))
            raw.expect("SEND_RECEIPT")


def test_messages_that_never_get_their_last_chunk_cost_the_sockets_no_memory(start):
    """20 readers that each joined 10 messages of 4 MiB would need 800 MiB."""
    web = start("--buffer-memory", "64")
    publish_chunks(web, [(message, number, 5) for message in range(10) for number in range(4)])
    before = resident(web)
    readers = [web.reader(OPEN, "messageId=earliest") for _ in range(20)]
    web.producer(OPEN).publish(b"after")
    assert [payload_of(reader.receive()) for reader in readers] == [b"after"] * len(readers)
    assert resident(web) - before < 150 * MIB and outbound(web) < MIB
    web.close()
    eventually(lambda: outbound(web) == 0)


def test_sockets_take_turns_at_joining_messages_and_release_them(start):
    """The pool has room for two messages of 3 MiB. The last message is larger than the pool.

    Each waiting socket keeps a chunk in its core's pool of output, which has room for all four only with one core."""
    web = start("--buffer-memory", "64", cores=1)
    sizes = [3, 3, 3, 12]
    publish_chunks(web, [(message, number, of) for message, of in enumerate(sizes) for number in range(of)])
    readers = [web.reader(OPEN, "messageId=earliest") for _ in range(4)]
    with ThreadPoolExecutor(len(readers)) as pool:
        received = list(pool.map(lambda reader: [reader.receive() for _ in sizes], readers))
    for deliveries in received:
        assert [payload_of(each) for each in deliveries] == [bytes([message]) * of * MIB for message, of in enumerate(sizes)]
    eventually(lambda: outbound(web) == 0)


@pytest.mark.parametrize("size", [3, 6], ids=["both-fit-the-pool", "only-one-fits"])
def test_several_sockets_join_interleaved_chunks(start, size):
    web = start("--buffer-memory", "64")
    publish_chunks(web, [(message, number, size) for number in range(size) for message in range(2)])
    readers = [web.reader(OPEN, "messageId=earliest") for _ in range(2)]
    with ThreadPoolExecutor(len(readers)) as pool:
        for payloads in pool.map(lambda reader: [payload_of(reader.receive()) for _ in range(2)], readers):
            assert payloads == [bytes([message]) * size * MIB for message in range(2)]
    eventually(lambda: outbound(web) == 0)


@pytest.mark.parametrize("first", [0, 1], ids=["abandoned-message", "first-chunk-sent-twice"])
def test_a_stray_first_chunk_does_not_keep_out_the_next_message(start, first):
    web = start("--buffer-memory", "64")
    publish_chunks(web, [(first, 0, 6), *((1, number, 6) for number in range(6))])
    assert payload_of(web.consumer(OPEN, "subscriptionType=Shared", "keep").receive()) == bytes([1]) * 6 * MIB


def test_unsubscribing_releases_incomplete_messages(start):
    web = start("--buffer-memory", "64")
    consumer = web.consumer(OPEN)
    rate = {"dispatchThrottlingRateInMsg": 1, "dispatchThrottlingRateInByte": -1, "ratePeriodInSecond": 3600}
    web.admin("POST", f"{OPEN}/dispatchRate", rate)
    publish_chunks(web, [(0, number, 6) for number in range(6)])
    eventually(lambda: outbound(web) >= 6 * MIB)
    consumer.send({"type": "unsubscribe"})
    eventually(lambda: outbound(web) == 0)


def test_a_busy_consumer_outlasts_the_time_limit_of_http_and_can_acknowledge(start):
    web, payloads = start("--http-server-idle-timeout", "1000"), [bytes(500_000)] * 24
    consumer = web.consumer(OPEN)
    web.producer(OPEN).publish(*payloads)
    job = consumer.receive()
    # The other messages do not fit into the socket's buffers, so the broker's write waits for longer than the limit.
    time.sleep(2)
    consumer.socket.sendall(frame(PING, b"busy"))
    consumer.ack(job)
    eventually(lambda: web.subscription(OPEN)["msgBacklog"] == len(payloads) - 1)
    assert sorted(consumer.next_frame()[0] for _ in payloads) == [TEXT] * (len(payloads) - 1) + [PONG]


def test_a_producer_that_does_not_read_its_answers_is_not_read_and_then_closed(start):
    web = start("--web-socket-session-idle-timeout-millis", "2000")
    producer, before, sent = web.producer(OPEN), resident(web), 0
    message = frame(TEXT, b'{"context":"%s"}' % (b"x" * 100_000))
    with pytest.raises(ConnectionError):
        while sent < 200 * MIB:
            producer.socket.sendall(message)
            sent += len(message)
            assert resident(web) - before < 20 * MIB
    eventually(lambda: web.admin("GET", f"{OPEN}/stats")["publishers"] == [] and outbound(web) == 0)


def test_unfinished_messages_share_a_pool(start):
    web = start("--buffer-memory", "64")
    before = resident(web)
    for _ in range(60):
        producer = web.producer(OPEN)
        producer.socket.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            producer.socket.send(header(TEXT, MIB) + bytes(MIB - 1))
    eventually(lambda: outbound(web) >= 7 * MIB)
    web.producer(OPEN).publish(b"a small message passes")
    assert outbound(web) < 9 * MIB and resident(web) - before < 30 * MIB


def test_acknowledgments_of_invented_batches_cost_bounded_memory(start):
    web = start()
    consumer, before = web.consumer(OPEN), resident(web)
    for entry in range(128, 400):
        # The first message of a batch of 2^20.
        made_up = b"\x08\x01\x10" + bytes([entry & 127 | 128, entry >> 7]) + b"\x20\x00\x30\x80\x80\x40"
        consumer.send({"messageId": encoded(made_up)})
    assert consumer.end().code == 1008
    assert resident(web) - before < 100 * MIB


def test_readers_that_leave_with_unread_messages_leave_no_memory_behind(start):
    web = start()
    web.consumer(OPEN).close()
    web.producer(OPEN).publish(b"read", b"unread")

    def visit(readers):
        for _ in range(readers):
            reader = web.reader(OPEN, "messageId=earliest&receiverQueueSize=1")
            reader.receive()
            reader.close()
        eventually(lambda: list(web.admin("GET", f"{OPEN}/stats")["subscriptions"]) == ["s"])
        return resident(web)

    before = visit(100)
    # An internal client that outlives its socket takes 19 KiB.
    assert visit(600) - before < 5 * MIB


def test_a_lost_socket_counts_as_a_lost_delivery_and_a_closed_one_does_not(start):
    web, topic = start("--count-lost-deliveries"), "persistent://public/default/jobs"
    worker = web.consumer(topic, "subscriptionType=Shared")
    web.producer(topic).ask({"payload": "aGk"})
    for count, is_lost in [(0, True), (1, False), (1, True), (2, False)]:
        assert worker.receive()["redeliveryCount"] == count
        (worker.socket if is_lost else worker).close()
        worker = web.consumer(topic, "subscriptionType=Shared")


def test_a_batch_that_waits_for_its_worker_keeps_no_other_worker_waiting(start):
    web = start("--memory-limit=128")
    workers = [web.consumer(OPEN, "subscriptionType=Shared&receiverQueueSize=1") for _ in range(12)]
    with RawConnection(web.broker.host, web.broker.port) as raw:
        raw.connect()
        raw.producer(OPEN)
        # Together the batches are larger than the gateway's pool.
        for number in range(len(workers)):
            raw.publish_batch([bytes(20_000)] * 60, sequence_id=60 * number)
    jobs = [worker.receive() for worker in workers]
    time.sleep(6)
    for worker, job in zip(workers, jobs, strict=True):
        worker.ack(job)
        assert len(payload_of(worker.receive())) == 20_000
