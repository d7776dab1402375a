"""The routes of packages on a single broker."""

import json
import random
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest

from harness.broker import BrokerProcess
from harness.polling import eventually
from helpers.secured import COMMANDS, NAMESPACE, answer, secured_broker
from rawpulsar import RawConnection
from rawpulsar.frames import command_frame
from stored_data.stored_packages import MIB, Packages, await_parts, file_topics, form
from tokens import bearer

pytestmark = [pytest.mark.vela_only, pytest.mark.restart]
Start = Callable[..., BrokerProcess]
FILE = random.Random(1).randbytes(2 * MIB + 5)


@pytest.fixture
def start(make_broker: Callable[..., BrokerProcess]) -> Start:
    return lambda *flags: make_broker(arguments=flags).start()


def refuses(outcome: tuple[int, bytes], status: int, text: str) -> None:
    assert outcome[0] == status and text in outcome[1].decode(), outcome


def test_versions_are_stored_listed_described_and_deleted(start: Start) -> None:
    broker = start()
    packages, files = Packages(broker), {"a/1": FILE, "a/v%202": FILE[:MIB], "a-b/latest": b""}
    for name, file in files.items():
        packages.upload(name, file, description=name, unknown=1)
    refuses(packages.try_upload("a/1", FILE * 8), 409, "function://public/default/a@1' already exists")
    assert packages.call("PUT", "a/1/metadata", b'{"contact": "me", "description": null}')[0] == 204
    broker.kill()
    broker.start()
    for name, file in files.items():
        packages.assert_file(name, file)
    assert (packages.json(), packages.json("a"), Packages(broker, "SINK/public/default").json()) == (["a", "a-b"], ["1", "v 2"], [])
    assert packages.json("a/1/metadata") == {"contact": "me", "createTime": 0, "modificationTime": 0}
    assert [packages.call("DELETE", name)[0] for name in files] == [204] * 3
    for call in ("GET", "a/1"), ("DELETE", "a/1"), ("GET", "a/1/metadata"), ("PUT", "a/1/metadata", b"{}"):
        refuses(packages.call(*call), 404, "does not exist")
    assert (packages.json(), file_topics(broker)) == ([], {})


def test_a_body_in_chunks_passes_a_broker_of_small_messages(start: Start) -> None:
    packages, body = Packages(start("--max-message-size=10000")), form(metadata=b"null", file=FILE[:200_000])
    assert packages.call("POST", "a/1", (body[at:at + 77] for at in range(0, len(body), 77)))[0] == 204
    packages.assert_file("a/1", FILE[:200_000])


def test_a_bad_request_leaves_nothing(start: Start) -> None:
    broker = start()
    packages = Packages(broker)
    for body, status, text in [
        (form(metadata=b"{}"), 400, "'file'"), (form(file=b"x", other=b"y"), 400, "'file'"), (b"", 400, "incomplete"),
        (form(file=FILE)[:-30], 400, "incomplete"), (b"x" * MIB, 400, "besides the file"),
        (form(file=FILE, metadata=b"[]"), 400, "a JSON object"), (form(file=b"x", metadata=b" " * 9000), 413, "8192 bytes"),
    ]:
        refuses(packages.call("POST", "a/1", body), status, text)
    for name in "a%2Fb/1", "a/1@2", "../1", "a/" + "1" * 256:
        refuses(packages.try_upload(name, b"x"), 412, "Invalid")
    refuses(Packages(broker, "jar/public/default").try_upload("a/1", b"x"), 412, "function, source or sink")
    refuses(Packages(broker, "sink/public/missing").try_upload("a/1", b"x"), 404, "Namespace")
    refuses(Packages(broker, headers={"Content-Type": "text/plain"}).try_upload("a/1", b"x"), 415, "multipart/form-data")
    assert (packages.json(), file_topics(broker)) == ([], {})


def test_sizes_are_limited_for_a_file_and_for_a_tenant(start: Start) -> None:
    broker = start("--packages-max-size-mb=3", "--packages-quota-per-tenant-mb=4")
    packages, sinks = Packages(broker), Packages(broker, "sink/public/functions")
    for body in form(file=FILE * 8), [form(file=bytes(3 * MIB + 1))]:
        refuses(packages.call("POST", "a/1", body), 413, "packagesMaxSizeMB")
    under_way = packages.begin("a/1", FILE)
    await_parts(broker)
    refuses(sinks.try_upload("b/1", FILE), 413, "packagesQuotaPerTenantMB")
    assert under_way.finish() == 204
    sinks.upload("b/1", b"counts as 1 MiB")
    refuses(sinks.try_upload("b/2", b"x"), 413, "packagesQuotaPerTenantMB")
    Packages(broker, "function/pulsar/system").upload("a/1", FILE)
    packages.call("DELETE", "a/1")
    sinks.upload("b/2", bytes(3 * MIB))


def test_packages_need_their_permission(make_broker: Callable[..., BrokerProcess], tmp_path: Path) -> None:
    with secured_broker(make_broker, tmp_path) as broker:
        own, other = (Packages(broker.process, f"function/{tenant}/ns", bearer(broker.token("team"))) for tenant in ("sec", "other"))
        broker.do("POST", f"{NAMESPACE}/permissions/team", ["packages"])
        own.upload("a/1", FILE)
        own.assert_file("a/1", FILE)
        refuses(other.try_upload("a/1", FILE), 401, "it needs 'packages' on other/ns")
        broker.do("POST", f"{NAMESPACE}/permissions/team", ["produce", "consume", "functions"])
        refuses(own.call("GET", "a/1"), 401, "it needs 'packages' on sec/ns")


def test_no_client_finds_or_names_the_topic_of_a_file(start: Start) -> None:
    broker = start()
    Packages(broker).upload("a/1", FILE)
    (topic,) = file_topics(broker)
    assert broker.http("/admin/v2/persistent/public/default?includeSystemTopic=true") == "[]"
    for method, rest in ("DELETE", ""), ("DELETE", "/truncate"), ("GET", "/examinemessage"), ("PUT", "/subscription/s"):
        with pytest.raises(urllib.error.HTTPError, match="412"):
            broker.http(f"/admin/v2/{topic.replace('://', '/')}{rest}", method)
    with RawConnection(broker.host, broker.port) as raw:
        raw.connect()
        listed = raw.request("GET_TOPICS_OF_NAMESPACE", "GET_TOPICS_OF_NAMESPACE_RESPONSE", namespace="public/default")
        assert not listed.get("topics")
        for command in "PRODUCER", "SUBSCRIBE", "LOOKUP", "PARTITIONED_METADATA":
            assert "InvalidTopicName" in answer(raw, command_frame(command, **COMMANDS[command][1] | {"topic": topic}))


def test_no_policy_removes_a_file(start: Start) -> None:
    broker = start("--broker-delete-inactive-topics-frequency-seconds=1", "--broker-delete-inactive-topics-max-inactive-duration-seconds=1",
                   "--retention-check-interval-in-seconds=1", "--ttl-duration-default-in-seconds=1",
                   "--broker-service-compaction-threshold-in-bytes=1", "--managed-ledger-max-entries-per-ledger=1",
                   "--broker-delete-inactive-topics-enabled=true")
    packages, namespace = Packages(broker), "/admin/v2/namespaces/public/default"
    packages.upload("a/1", FILE)
    retention = json.dumps({"retentionTimeInMinutes": 1, "retentionSizeInMB": 1}).encode()
    urllib.request.urlopen(urllib.request.Request(f"{broker.admin}{namespace}/retention", retention, {"Content-Type": "application/json"}))
    broker.http(f"{namespace}/clearBacklog", "POST")
    # Their names are on both sides of the file's, and one has the name of the package's type.
    for name in "A", "function":
        broker.http(f"/admin/v2/persistent/public/default/{name}", "PUT")
    broker.http(f"{namespace}/unload", "PUT")
    eventually(lambda: broker.http(f"{namespace}/topics") == "[]", "the other topics are deleted", pause=0.1)
    packages.assert_file("a/1", FILE)


def test_an_upload_ends_with_its_connection_or_with_the_next_one(start: Start) -> None:
    broker = start()
    packages = Packages(broker)
    dropped = packages.begin("a/1", FILE)
    await_parts(broker)
    assert (packages.json(), packages.call("GET", "a/1")[0]) == ([], 404)
    dropped.connection.close()
    await_parts(broker, topics=0)
    overtaken = packages.begin("a/1", FILE)
    await_parts(broker)
    packages.upload("a/1", b"later")
    assert overtaken.finish() == 409
    packages.assert_file("a/1", b"later")
    assert len(file_topics(broker)) == 1


def test_what_a_crash_leaves_of_an_upload_is_removed(make_broker: Callable[..., BrokerProcess]) -> None:
    broker = make_broker(arguments=["--packages-quota-per-tenant-mb=5"]).start()
    packages = Packages(broker)
    uploads = [packages.begin(name, FILE) for name in ("repeated/1", "forgotten/1")]
    await_parts(broker, topics=2)
    broker.kill()
    for upload in uploads:
        upload.connection.close()
    broker.start()
    assert packages.json() == []
    packages.upload("repeated/1", FILE)
    refuses(packages.try_upload("third/1", FILE), 413, "packagesQuotaPerTenantMB")
    broker.stop()
    broker.command.append("--http-server-idle-timeout=100")
    broker.start()
    eventually(lambda: "removed the rest of an unfinished upload" in broker.log(), "the scan finds it")
    broker.stop()
    broker.command.pop()
    broker.start()
    packages.upload("third/1", FILE)
    packages.assert_file("repeated/1", FILE)
    assert len(file_topics(broker)) == 2


def test_packages_and_uploads_go_with_their_namespace(start: Start) -> None:
    broker = start("--packages-quota-per-tenant-mb=5")
    packages = Packages(broker)
    packages.upload("a/1", FILE)
    under_way = packages.begin("a/2", FILE)
    await_parts(broker, topics=2)
    for method in "DELETE", "PUT":
        broker.http("/admin/v2/namespaces/public/default", method)
    assert (under_way.finish(), packages.json(), file_topics(broker)) == (409, [], {})
    packages.upload("a/1", FILE * 2)


def test_packages_can_be_turned_off(start: Start) -> None:
    refuses(Packages(start("--enable-packages-management=false")).call("GET", ""), 503, "enablePackagesManagement")
