"""Moving a shard between the two cores of a broker."""

import json

from harness.broker import Broker

SHARDS = "/admin/v2/brokers/shards"


def owners(broker: Broker) -> list[int]:
    return [shard["core"] for shard in json.loads(broker.http(SHARDS))["shards"]]


def begin_move(broker: Broker, shard: int) -> int:
    """Sends a shard to the other core, which is returned."""
    core = 1 - owners(broker)[shard]
    broker.http(f"{SHARDS}/{shard}/core/{core}", "POST")
    return core
