"""A single broker that was not upgraded stores only what the last release knows."""

import pytest

from helpers.bucket_rig import PREFIX, await_backup, await_offload, publish, until
from helpers.feature_load import FLAGS, FeatureLoad
from helpers.feature_tour import tour
from vocabulary import RELEASED_FORMAT
from vocabulary.coverage import OF_A_BROKER, assert_met
from vocabulary.reader import Reader
from vocabulary.stores import create_directory, read_backup, read_directory, read_segments

pytest_plugins = ["helpers.geo_fixtures"]
pytestmark = pytest.mark.restart


def test_a_directory_and_its_backup_have_only_released_records_files_and_keys(regions):
    reader, bucket = Reader(RELEASED_FORMAT), regions.minio.bucket()
    create_directory(regions.folder / "here", RELEASED_FORMAT, shards=1)
    region = regions.vela("here", *FLAGS, "--offload-disk-percent=0", storage_url=f"s3://{bucket.name}/{PREFIX}")
    broker, remote = region.broker, regions.vela("remote")
    regions.join(region, remote)
    tour(region, remote)
    read_segments(reader, broker.data)
    publish(broker, 2 << 20)
    with FeatureLoad(region, remote) as load:
        with load.round():
            broker.kill()
            read_directory(reader, broker.data)
            broker.start()
        until(lambda: any(broker.data.glob("lane-*/*.catalog")), "idle topics are stored")
        load.check()
    await_offload(broker, 1)
    await_backup(broker)
    assert broker.stop() == 0
    read_directory(reader, broker.data)
    read_backup(reader, bucket.contents(PREFIX))
    reader.assert_all_known()
    assert_met(reader, OF_A_BROKER)
