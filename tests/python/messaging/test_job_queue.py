"""Scheduled messages on one broker that is killed and moves its shard. VELA_FAULT_ROUNDS is the number of faults."""

import pytest

from harness.polling import eventually
from helpers.job_queue import FLAGS, ROUNDS, JobQueue
from helpers.shard_moves import begin_move, owners
from numbered import seeded

pytestmark = [pytest.mark.vela_only, pytest.mark.restart]


@pytest.mark.timeout(400 + 20 * ROUNDS)
def test_each_job_arrives_after_kills_and_moves_and_no_cancelled_one(make_broker):
    broker = make_broker(cores=2, arguments=[*FLAGS, "--shards=2", "--segment-size-mb=8"]).start()

    def kill():
        broker.kill()
        broker.start()

    def move():
        for shard in range(2):
            core = begin_move(broker, shard)
            eventually(lambda shard=shard, core=core: owners(broker)[shard] == core, f"shard {shard} on core {core}")

    def kill_during_move():
        begin_move(broker, dice.randrange(2))
        kill()

    dice = seeded()
    JobQueue(lambda: broker, dice).survive([kill, move, kill_during_move])
    assert broker.stop() == 0
