"""One broker writes to a prefix, whoever else tries; and a bucket that fails does not stop it."""

import signal
import subprocess
import time

import pytest

from helpers.bucket_rig import MIB, TOPIC, await_backup, await_offload, publish, until
from numbered import waiting

pytest_plugins = ["helpers.bucket_fixtures"]
pytestmark = pytest.mark.restart


def why(rig, broker):
    return rig.vela("why", "--admin-url", broker.admin)


def assert_backup_has(rig, numbers):
    """Of the newest point, without taking the prefix over."""
    rig.check()
    rig.restore("verified", "--copy")
    assert waiting(rig.start("verified", storage_url=None), TOPIC) == numbers


def test_a_broker_with_another_directory_is_refused(rig):
    broker = rig.start()
    numbers = publish(broker, MIB)
    assert rig.url in rig.refusal(rig.broker("second"))
    numbers += publish(broker, MIB, len(numbers))
    await_backup(broker)
    assert broker.stop() == 0
    # An empty broker must not replace the backup of one that has stopped, either.
    assert rig.url in rig.refusal(rig.broker("second"))
    assert_backup_has(rig, numbers)


def test_a_prefix_that_begins_like_another_is_its_own(rig):
    brokers = [rig.start(), rig.start("second", storage_url=f"{rig.url}-2")]
    numbers = [publish(broker, MIB, first) for broker, first in zip(brokers, (0, 10_000), strict=True)]
    assert [broker.stop() for broker in brokers] == [0, 0]
    assert_backup_has(rig, numbers[0])


@pytest.mark.parametrize("copied", ["before the start", "while it runs"])
@pytest.mark.long
def test_a_copy_of_the_directory_is_refused_while_the_first_runs(rig, copied):
    broker = rig.start(segment_cleaning_interval_seconds=600)
    numbers = publish(broker, MIB)
    await_backup(broker)
    copy = ["cp", "-a", broker.data, rig.folder / "copy"]
    if copied == "before the start":
        assert broker.stop() == 0
        subprocess.run(copy, check=True)
        broker.start()
    else:
        # As a snapshot of the volume: no file is renamed under `cp`.
        broker.process.send_signal(signal.SIGSTOP)
        subprocess.run(copy, check=True)
        broker.process.send_signal(signal.SIGCONT)
    assert "another broker" in rig.refusal(rig.broker("copy"))
    numbers += publish(broker, MIB, len(numbers))
    await_backup(broker)
    assert_backup_has(rig, numbers)


def test_a_restore_beside_a_running_broker_is_refused(rig):
    broker = rig.start()
    numbers = publish(broker, MIB)
    await_backup(broker)
    assert "another broker" in rig.restore("second", status=2)
    numbers += publish(broker, MIB, len(numbers))
    await_backup(broker)
    assert_backup_has(rig, numbers)


def test_after_a_forced_restore_the_old_broker_serves_on_and_damages_nothing(rig):
    old = rig.start(backup_retention_seconds=2)
    numbers = publish(old, 20 * MIB)
    await_backup(old)
    rig.restore("second", "--force")
    new = rig.start("second", backup_retention_seconds=2)
    # The old broker has every reason to delete what the new one needs.
    old.http(f"/admin/v2/{TOPIC.replace('://', '/')}?force=true", "DELETE")
    others = publish(old, 10 * MIB, 10_000)
    until(lambda: old.figure("vela_backup_failing"), "the old broker stops its backup")
    assert "bucket" in why(rig, old)
    numbers += publish(new, MIB, len(numbers))
    until(lambda: old.figure("vela_backup_lag_seconds") > 3, "the retention of the old broker's points has passed")
    assert waiting(old, TOPIC) == others
    old.stop()
    assert rig.refusal(old)
    assert waiting(new, TOPIC) == numbers
    assert new.figure("vela_backup_failing") == 0
    assert new.stop() == 0
    assert_backup_has(rig, numbers)


@pytest.mark.long
def test_a_put_without_an_answer_is_not_taken_for_that_of_another_broker(rig):
    rig.proxy.loses_answers = True
    broker = rig.start()
    numbers = publish(broker, 2 * MIB)
    await_backup(broker)
    assert all(any(f"/{folder}/" in key for key in rig.proxy.lost) for folder in ("writers", "points", "data"))
    rig.lose(broker)
    rig.restore("second", "--force")
    broker = rig.start("second")
    numbers += publish(broker, MIB, len(numbers))
    assert broker.stop() == 0
    assert_backup_has(rig, numbers)


@pytest.mark.parametrize("how", ["refuse", "hang"])
def test_publishing_goes_on_while_the_bucket_is_away_and_the_backup_catches_up(rig, how):
    broker = rig.start(offload_disk_percent=0)
    numbers = publish(broker, MIB)
    await_backup(broker)
    assert "bucket" not in why(rig, broker)
    getattr(rig.proxy, how)()
    gone = time.time()
    numbers += publish(broker, 24 * MIB, len(numbers))
    until(lambda: "bucket" in why(rig, broker), "`vela why` names the bucket")
    # A bucket that hangs counts as slow until the requests of a round have timed out.
    if how == "refuse":
        until(lambda: broker.figure("vela_backup_failing") == 1 and broker.figure("vela_bucket_errors_total"), "the metrics say so")
    assert broker.backed_up_until() <= gone
    assert broker.http("/admin/v2/brokers/health") == "ok"
    rig.proxy.come_back()
    await_backup(broker)
    until(lambda: broker.figure("vela_backup_failing") == 0 and "bucket" not in why(rig, broker), "the finding goes")
    until(lambda: broker.figure("vela_backup_pending_bytes") == 0, "nothing waits for the bucket")
    assert broker.figure("vela_bucket_uploaded_bytes_total") >= 25 * MIB
    rig.lose(broker)
    assert_backup_has(rig, numbers)


@pytest.mark.parametrize("how", ["refuse", "hang"])
def test_a_directory_that_has_used_the_bucket_starts_without_it(rig, how):
    broker = rig.start()
    numbers = publish(broker, MIB)
    broker.kill()
    getattr(rig.proxy, how)()
    broker.start()
    numbers += publish(broker, MIB, len(numbers))
    assert waiting(broker, TOPIC) == numbers
    rig.proxy.come_back()
    await_backup(broker)
    assert_backup_has(rig, numbers)


def test_the_first_start_and_the_commands_need_the_bucket(rig):
    rig.proxy.refuse()
    broker = rig.broker()
    assert rig.bucket.name in rig.refusal(broker)
    rig.check(status=2)
    rig.proxy.come_back()
    broker.start()
    await_backup(broker)


def test_a_directory_from_before_the_bucket_is_backed_up_whole(rig):
    broker = rig.start(storage_url=None)
    numbers = publish(broker, 24 * MIB)
    until(lambda: broker.figure("vela_tables"), "messages are sorted")
    assert broker.stop() == 0
    broker = rig.start(offload_disk_percent=0)
    await_backup(broker)
    await_offload(broker, 8 * MIB)
    rig.lose(broker)
    assert_backup_has(rig, numbers)


def test_pulsars_offload_settings_alone_cause_no_request(rig):
    conf = rig.folder / "broker.conf"
    conf.write_text(
        f"managedLedgerOffloadDriver=aws-s3\ns3ManagedLedgerOffloadBucket={rig.bucket.name}\ns3ManagedLedgerOffloadRegion=us-east-1\n"
        f"s3ManagedLedgerOffloadServiceEndpoint=http://127.0.0.1:{rig.proxy.port}\n"
        "managedLedgerOffloadAutoTriggerSizeThresholdBytes=0\nmanagedLedgerOffloadDeletionLagMs=0\n")
    broker = rig.start("first", "--conf", str(conf), storage_url=None, managed_ledger_max_entries_per_ledger=20)
    numbers = publish(broker, 10 * MIB)
    until(lambda: broker.figure("vela_tables"), "messages are sorted")
    assert waiting(broker, TOPIC) == numbers
    assert broker.stop() == 0
    assert rig.proxy.connections == 0 and not rig.bucket.objects()
