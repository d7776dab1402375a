"""A single broker goes from the last release to this build, back, and forward again, and is then upgraded."""

import shutil
import subprocess

import pytest

from harness.bucket_broker import environment
from harness.regions import Regions
from helpers.bucket_rig import PREFIX, await_backup
from helpers.feature_load import FLAGS, FeatureLoad
from helpers.feature_tour import tour
from helpers.guarded_settings import KEEP
from helpers.way_back import assert_refused, can_go_back, old_binary, upgrade
from numbered import offline

pytestmark = [pytest.mark.restart, pytest.mark.long, pytest.mark.timeout(900)]


@pytest.fixture
def regions(tmp_path):
    """They begin with the last release, which the remote one keeps."""
    with Regions(old_binary(), tmp_path) as made:
        yield made


def stop(broker):
    assert broker.stop() == 0


def kill(broker):
    assert broker.running
    broker.kill()


@pytest.mark.parametrize("end", [stop, kill])
def test_a_broker_goes_back_without_a_loss_until_it_is_upgraded(regions, vela_binary, end):
    region, remote = regions.vela("here", *FLAGS, "--shards=2"), regions.vela("remote")
    old, new, broker = regions.binary, vela_binary, region.broker
    regions.join(region, remote)
    with FeatureLoad(region, remote) as load:
        for binary in new, old, new:
            tour(region, remote)
            with load.round():
                end(broker)
                broker.use(binary).start()
        with load.round():
            assert can_go_back(broker)
            upgrade(new, broker)
        with load.round():
            end(broker)
            assert_refused(broker, old)
            assert not can_go_back(broker.use(new).start())
        load.check()


def test_a_backup_serves_both_versions_until_the_broker_is_upgraded(regions, vela_binary):
    url = f"s3://{regions.minio.bucket().name}/{PREFIX}"
    region, remote = regions.vela("here", *FLAGS, "--shards=2", "--offload-disk-percent=0", storage_url=url), regions.vela("remote")
    old, new, broker = regions.binary, vela_binary, region.broker
    bucket, directory = f"--storage-url={url}", f"--data-dir={region.data}"

    def run(*command, status=0):
        done = subprocess.run(command, env=environment(regions.minio.port), stdin=subprocess.DEVNULL, capture_output=True, text=True,
                              timeout=300, check=False)
        assert done.returncode == status, f"{command} has ended with {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def check_and_restore(binary):
        """An orderly stop has left a restore point with everything."""
        run(binary, "check", directory, bucket)
        run(binary, "check", bucket)
        shutil.rmtree(region.data)
        run(binary, "restore", bucket, directory)

    regions.join(region, remote)
    with FeatureLoad(region, remote) as load:
        for binary, end, restores in (new, stop, False), (old, kill, False), (new, stop, True), (old, stop, True), (new, kill, False):
            tour(region, remote)
            with load.round():
                await_backup(broker)
                end(broker)
                if restores:
                    check_and_restore(binary)
                broker.use(binary).start()
        with load.round():
            assert can_go_back(broker)
            upgrade(new, broker)
        with load.round():
            await_backup(broker)
            stop(broker)
            assert_refused(broker, old)
            assert "this build reads" in run(old, "restore", bucket, f"--data-dir={regions.folder / 'refused'}", status=2)
            check_and_restore(new)
            assert not can_go_back(broker.use(new).start())
        load.check()


def test_the_last_release_starts_with_the_earlier_settings_that_this_build_has_allowed(make_broker, vela_binary):
    broker = make_broker(cores=1).use(old_binary())
    earlier = list(broker.command)
    stop(broker.start())
    broker.command += KEEP
    stop(broker.use(vela_binary).start())
    broker.command = earlier
    with pytest.raises(RuntimeError, match="would open or delete"):
        broker.start()
    values = "defaultRetentionTimeInMinutes=0", "defaultRetentionSizeInMB=0"
    assert offline(vela_binary, "allow-settings", broker.data, *values).returncode == 0
    stop(broker.start())


def test_the_last_release_leaves_the_interrupted_reshard_of_an_upgraded_directory_alone(make_broker):
    broker = make_broker(cores=1)
    stop(broker.start())
    (broker.data / "reshard").mkdir()
    (broker.data / "reshard/committed").write_text("2 in format 10")
    before = sorted(broker.data.rglob("*")), (broker.data / "format").read_text()
    with pytest.raises(RuntimeError, match="ended with 1 before it was ready"):
        broker.use(old_binary()).start()
    assert (sorted(broker.data.rglob("*")), (broker.data / "format").read_text()) == before
