"""Only `vela upgrade` gives a single broker and its backup the newest format, and the operator sees whether it has."""

import os
import shutil
from datetime import UTC, datetime

import pytest

from harness.polling import eventually
from helpers.upgrading import assert_shows, stored_format, vela
from stored_data.archives import FORMAT_9, NEWEST, SMALL, assert_whole, run, unpack
from stored_data.formats import RELEASED_FORMAT, create_directory
from tokens import SecretKey

pytestmark = [pytest.mark.restart, pytest.mark.vela_only]


def test_a_new_directory_has_the_format_of_the_newest_fixture(make_broker):
    assert_shows(make_broker().start(), NEWEST)


def test_the_command_raises_the_format_for_good_and_may_be_repeated(make_broker):
    broker = make_broker(cores=2)
    data = unpack(broker, FORMAT_9)
    assert_shows(broker.start(), RELEASED_FORMAT)
    assert "takes no settings" in vela(broker, f"--data-dir={data}", "upgrade", status=2)
    assert stored_format(data) == RELEASED_FORMAT
    for _ in range(2):
        assert f"has format {NEWEST}" in vela(broker, "upgrade")
        assert_shows(broker, NEWEST)
    broker.kill()
    assert_shows(broker.start(), NEWEST)
    assert_whole(broker, FORMAT_9)


def test_an_upgrade_needs_a_super_user_and_on_a_terminal_a_yes(make_broker, tmp_path):
    key = SecretKey(tmp_path)
    broker = make_broker(arguments=[*key.arguments, "--authorization-enabled", "--super-user-roles=admin"])
    create_directory(broker.data, RELEASED_FORMAT, shards=1)
    assert "super user" in vela(broker.start(), "upgrade", "--token", key.token("app"), status=2)
    keys, terminal = os.openpty()
    for answer, status, expected in (b"\n", 1, RELEASED_FORMAT), (b"yes\n", 0, NEWEST):
        os.write(keys, answer)
        vela(broker, "upgrade", "--token", key.token("admin"), stdin=terminal, status=status)
        assert stored_format(broker.data) == expected
    os.close(keys)
    os.close(terminal)


@pytest.mark.parametrize("expected", [RELEASED_FORMAT, NEWEST])
def test_commands_on_a_directory_keep_its_format(make_broker, tmp_path, expected):
    broker, bucket = make_broker(arguments=SMALL), f"--storage-url=file://{tmp_path}/bucket"
    data = broker.data
    create_directory(data, expected, shards=1)
    broker.start().stop()
    (data / "format").write_text("?")
    for command, *flags in ["repair", "--yes"], ["reshard", "--shards=2", *SMALL], ["relocate", bucket]:
        run(broker, command, data, *flags)
        assert stored_format(data) == expected, command
    broker.command.append(bucket)
    broker.start().stop()
    for flags in ["--copy"], []:
        shutil.rmtree(data)
        run(broker, "restore", data, bucket, *flags)
        assert stored_format(data) == expected, flags


def test_a_running_backup_follows_and_a_copy_of_an_earlier_point_has_the_earlier_format(make_broker, tmp_path):
    bucket = f"--storage-url=file://{tmp_path}/bucket"
    broker = make_broker(arguments=[bucket, "--backup-interval-seconds=1", "--offload-disk-percent=0", *SMALL])
    data = unpack(broker, FORMAT_9)
    broker.start()
    eventually(lambda: any(tmp_path.glob("bucket/points/*")) and broker.metric("vela_offloaded_bytes"), "files are offloaded")
    earlier = f"--at={datetime.now(UTC).isoformat()}"
    vela(broker, "upgrade")
    eventually(lambda: any(tmp_path.glob("bucket/points/00000002-*")), "the next writer has a point")
    assert_whole(broker, FORMAT_9)
    for flags, expected in (["--copy", earlier], RELEASED_FORMAT), (["--copy"], NEWEST), ([earlier], NEWEST):
        shutil.rmtree(data)
        run(broker, "restore", data, bucket, *flags)
        assert stored_format(data) == expected, flags
    assert_whole(broker.start(), FORMAT_9)
