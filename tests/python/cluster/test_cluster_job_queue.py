"""Scheduled messages in a cluster whose brokers are killed and hand over shards. VELA_FAULT_ROUNDS is the number of faults."""

from contextlib import suppress

import pytest

from harness.cluster import SUITE_FLAGS, cluster_with_minio
from harness.polling import eventually
from helpers.job_queue import FLAGS, ROUNDS, TOPIC, JobQueue
from numbered import seeded

pytestmark = pytest.mark.restart

#: Only the test moves the topic: no lease ends on a slow machine, and the leader evens nothing out.
STEADY = ["--shards=2", "--metadata-store-session-timeout-millis=60s", "--load-balancer-enabled=false"]


@pytest.mark.timeout(400 + 20 * ROUNDS)
def test_each_job_arrives_after_take_overs_and_moves_and_no_cancelled_one(vela_binary, tmp_path):
    with cluster_with_minio(vela_binary, tmp_path, [*FLAGS, *SUITE_FLAGS, *STEADY]) as cluster:
        brokers = {cluster.add().start() for _ in range(2)}

        def agreed_owner():
            with suppress(OSError):
                owners = {cluster.owner(TOPIC, asked) for asked in brokers}
                return len(owners) == 1 and owners.pop()

        def owner():
            return eventually(agreed_owner, "both brokers name the same owner")

        def kill():
            """The new process ends the lease of the old one."""
            killed = owner()
            killed.kill()
            killed.start()

        def move():
            (other,) = brokers - {owner()}
            cluster.move(TOPIC, other)
            eventually(lambda: owner() is other, f"{other} owns the topic")

        try:
            JobQueue(owner, seeded()).survive([kill, move])
        finally:
            print(*(broker.log(40) for broker in cluster.brokers), sep="\n")
        cluster.stop()
