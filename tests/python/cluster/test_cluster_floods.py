"""A flood waits for the bucket in its socket, and not in front of other clients."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from harness.cluster import Cluster, folder_for_a_server
from harness.minio import Minio
from helpers.bucket_rig import until
from rawpulsar import frames
from rawpulsar.connection import RawConnection

pytestmark = pytest.mark.restart

TOPIC = "persistent://public/default/shared"
#: The journal gets a quarter of the buffer memory. A peer that is silent for two seconds is closed, unless it is not read.
FLAGS = ["--shards=1", "--buffer-memory=128", "--metadata-store-session-timeout-millis=60s", "--keep-alive-interval-seconds=1"]
FLOOD_BYTES = 48 << 20
#: What the flood has under way when the journal becomes full takes a part of the reserve, which has 4 MiB here.
BURST_BYTES = 2 << 20


@pytest.fixture
def broker(vela_binary, tmp_path):
    with folder_for_a_server() as data, Minio(data) as s3, Cluster(vela_binary, tmp_path, s3.bucket(), FLAGS, proxies=True) as cluster:
        yield cluster.start(1).brokers[0]


def producer(stack, broker):
    connection = stack.enter_context(RawConnection(broker.host, broker.port))
    connection.connect()
    connection.producer(TOPIC)
    return connection


def flood(connection, size):
    send = frames.send_frame(frames.entry_bytes(bytes(size), checksum="none"), producer_id=1, sequence_id=0, num_messages=1)
    for _ in range(FLOOD_BYTES // BURST_BYTES):
        connection.write(send * (BURST_BYTES // size))
        for _ in range(BURST_BYTES // size):
            connection.expect("SEND_RECEIPT")


@pytest.mark.parametrize("size", [20_000, 1_000_000])
def test_a_small_message_gets_its_receipt_while_a_flood_waits_for_a_round(broker, size):
    with ThreadPoolExecutor() as threads, ExitStack() as stack:
        # On a slow machine the broker repeats the upload before the test is through.
        holds = [broker.proxy.hold(".segment.") for _ in range(8)]
        flooding = threads.submit(flood, producer(stack, broker), size)
        until(lambda: broker.figure("vela_cluster_held_bytes") >= broker.figure("vela_cluster_held_bytes_limit"), "the journal is full")
        rounds, quiet = broker.figure("vela_cluster_rounds_total"), producer(stack, broker)
        for sequence_id in range(3):
            quiet.publish(b"small", sequence_id)
            quiet.expect_silence(1)
        assert broker.figure("vela_cluster_rounds_total") == rounds and not flooding.done()
        assert "fair-share" in broker.http("/admin/v2/brokers/why")
        for hold in holds:
            hold.end(arrives=True)
        flooding.result()
