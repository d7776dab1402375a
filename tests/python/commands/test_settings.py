"""A forgotten or mistaken setting of a single broker opens nothing, deletes nothing, and does not go unnoticed."""

import shutil

import pytest

from harness.polling import eventually
from helpers.guarded_settings import KEEP, allowance
from helpers.signing_in import accepts, status
from helpers.web_port import WebPort
from numbered import offline
from tokens import KeyPair, SecretKey

pytestmark = [pytest.mark.restart, pytest.mark.vela_only]


@pytest.fixture
def data(tmp_path):
    yield tmp_path / "data"
    shutil.rmtree(tmp_path / "data", ignore_errors=True)


@pytest.fixture
def restart(make_broker, data):
    """Starts a broker on the same directory each time, with only these flags."""
    broker = make_broker(cores=1, arguments=["--data-dir", str(data), "--segment-size-mb=8"])
    command = broker.command

    def start(*flags):
        broker.kill()
        broker.command = [*command, *flags]
        return broker.start()

    return start


def reasons(broker):
    found = [each["reason"] for each in WebPort(broker).admin("GET", "brokers/why")["findings"]]
    assert broker.metric("vela_settings_findings") == len(found)
    return found


def test_the_command_of_a_refusal_lets_the_earlier_settings_start_once(restart, data, vela_binary):
    for _ in range(2):
        restart(*KEEP)
        assert "is in use" in offline(vela_binary, "allow-settings", data, "defaultRetentionSizeInMB=0").stderr
        with pytest.raises(RuntimeError, match="would open or delete") as refused:
            restart()
        assert offline(vela_binary, "allow-settings", data, *allowance(str(refused.value))).returncode == 0
        restart()


def test_a_restored_broker_without_its_key_is_refused_and_can_make_a_new_one(restart, data, tmp_path, vela_binary):
    stock = tmp_path / "broker.conf"
    stock.write_text("authenticationEnabled=false\n")
    flags = (f"--storage-url=file://{tmp_path}/bucket", "--authentication-bootstrap")
    restart(*flags, f"--conf={stock}").stop()
    shutil.rmtree(data)
    assert offline(vela_binary, "restore", data, flags[0]).returncode == 0
    for more in ([], [f"--conf={stock}"]):
        with pytest.raises(RuntimeError, match=r'authenticationEnabled was "true".*put it back.*\n$'):
            restart(flags[0], *more)
    with pytest.raises(RuntimeError, match=r"has no folder `auth`.*put it back.*\n$"):
        restart(*flags)
    broker = restart(*flags, "--authentication-enabled")
    assert status(broker) == 401 and accepts(broker, (data / "auth/admin.token").read_text())


def test_a_repair_that_rebuilds_the_metadata_opens_nothing(restart, data, tmp_path, vela_binary):
    flags = ("--authentication-enabled", "--authentication-providers=token", f"--token-secret-key={SecretKey(tmp_path).path}")
    restart(*flags).stop()
    for file in data.glob("meta*.redb"):
        file.unlink()
    assert offline(vela_binary, "repair", data, "--yes").returncode == 0
    with pytest.raises(RuntimeError, match='authenticationEnabled was "true"'):
        restart()
    assert status(restart(*flags)) == 401


def test_bootstrap_brings_back_no_replaced_key_or_super_user(restart, data, tmp_path):
    restart("--authentication-bootstrap")
    restart(f"--token-secret-key={SecretKey(tmp_path).path}", "--super-user-roles=ops")
    with pytest.raises(RuntimeError, match=r'tokenSecretKey was .*superUserRoles was "ops"'):
        restart()
    (data / "auth/secret.key").unlink()
    with pytest.raises(RuntimeError, match="tokenSecretKey was set at the last start"):
        restart("--super-user-roles=admin")
    assert accepts(restart("--settings-revision=1"), (data / "auth/admin.token").read_text())


def test_a_forgotten_retention_is_refused_and_a_stated_one_is_taken(restart):
    restart(*KEEP)
    with pytest.raises(RuntimeError, match='defaultRetentionTimeInMinutes was "-1" and would be "0"'):
        restart()
    assert "a guarded setting is changed" in restart(*(flag.replace("-1", "0") for flag in KEEP)).log()
    web = WebPort(restart("--max-publish-rate-per-topic-in-messages=5"))
    web.admin("POST", "brokers/configuration/maxPublishRatePerTopicInMessages/-1")
    assert web.admin("GET", "brokers/configuration/runtime")["maxPublishRatePerTopicInMessages"] == "0"


def test_tokens_of_alternate_keys_are_accepted(restart, tmp_path):
    key, old, other, pair = SecretKey(tmp_path), SecretKey(tmp_path), SecretKey(tmp_path), KeyPair(tmp_path, "ES256")
    (tmp_path / "public").write_bytes(pair.public)
    broker = restart(*key.arguments, f"--token-alternate-secret-key={old.path}", f"--token-alternate-public-key={tmp_path}/public")
    tokens = [key.token("a"), old.token("a"), pair.token(sub="a"), other.token("a"), old.token("a", expires_in=-1)]
    assert [accepts(broker, token) for token in tokens] == [True, True, True, False, False]


def test_a_metadata_store_without_effect_is_reported_unless_a_file_names_it(restart, tmp_path):
    for url in ("etcd:http://127.0.0.1:2379", "http://127.0.0.1:2379"):
        assert reasons(restart(f"--metadata-store-url={url}")) == ["no-cluster"]
    (tmp_path / "broker.conf").write_text("metadataStoreUrl=zk:127.0.0.1:2181\n")
    assert reasons(restart(f"--conf={tmp_path}/broker.conf")) == []


def test_a_forgotten_backup_is_reported_with_a_rising_lag_until_it_is_ended(restart, data, tmp_path):
    restart(f"--storage-url=file://{tmp_path}/bucket").stop()
    broker = restart()
    assert reasons(broker) == ["backup-off"]
    lag = broker.metric("vela_backup_lag_seconds")
    eventually(lambda: broker.metric("vela_backup_lag_seconds") > lag)
    (data / "bucket").unlink()
    assert reasons(restart()) == [] and broker.metric("vela_backup_lag_seconds") is None


def test_a_check_of_directory_and_backup_finds_damage_of_the_directory(restart, data, tmp_path, vela_binary):
    url = f"--storage-url=file://{tmp_path}/bucket"
    restart(url).stop()
    broker = restart(url)
    for out_of_reach in (data, tmp_path / "lost"):
        checked = offline(vela_binary, "check", out_of_reach, url)
        assert checked.returncode == 0 and "Not checked" in checked.stdout
    broker.stop()
    assert offline(vela_binary, "check", data, url).returncode == 0
    (data / "meta.redb").unlink()
    checked = offline(vela_binary, "check", data, url)
    assert checked.returncode == 1 and "The restore point" in checked.stdout and "meta.redb is missing" in checked.stdout
