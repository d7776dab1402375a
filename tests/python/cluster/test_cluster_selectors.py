"""Selectors in a cluster that loses the topic's owner."""

from contextlib import suppress

import pytest

from harness.cluster import SUITE_FLAGS, cluster_with_minio
from harness.polling import eventually
from helpers.selector_consumers import FLAG, TOPIC, divide_across

pytestmark = pytest.mark.restart


def test_workers_divide_batches_across_a_take_over(vela_binary, tmp_path, make_client):
    with cluster_with_minio(vela_binary, tmp_path, [*SUITE_FLAGS, FLAG, "--shards=1", "--load-balancer-enabled=false"]) as cluster:
        brokers = {cluster.add().start() for _ in range(2)}

        def owner():
            with suppress(OSError):
                return cluster.owner(TOPIC, next(iter(brokers)))

        first = eventually(owner, "the topic has an owner")
        brokers.remove(first)
        (second,) = brokers

        def kill():
            first.kill()
            eventually(lambda: owner() is second, "the other broker owns the topic")

        divide_across(kill, make_client(second.url), lambda: second, True)
