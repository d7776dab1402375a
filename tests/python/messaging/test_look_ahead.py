"""The route that tells how many delayed messages fall due when."""

import time

import pytest

from publishing import admin, admin_path, make_partitions

pytestmark = pytest.mark.vela_only


def test_the_partitions_are_summed_and_their_next_messages_merged(broker, client, topic):
    make_partitions(broker, topic, 3)
    path, now = f"{admin_path(topic)}/subscription/s", int(time.time()) * 1000
    assert admin(broker, "GET", f"{path}/scheduled")[0] == 404
    assert admin(broker, "PUT", path)[0] == 204
    producer, rows = client.create_producer(topic, batching_enabled=False), {}
    producer.send(b"not delayed")
    for hours in (30, 4, -1, 2, 8, 3, 1):
        at = now + hours * 3_600_000
        id = producer.send(b"job", deliver_at=at)
        rows[hours] = {"topic": f"{topic}-partition-{id.partition()}", "id": f"{id.ledger_id()}:{id.entry_id()}", "deliverAt": at}
    earliest = {"ledgerId": id.ledger_id(), "entryId": id.entry_id(), "partitionIndex": id.partition()}
    assert admin(broker, "POST", f"{path}/skipByMessageIds", [earliest])[0] == 204
    _, ahead = admin(broker, "GET", f"{path}/scheduled?within=60,18000,86400&next=3")
    assert [(span["withinSeconds"], span["entries"]) for span in ahead["due"]] == [(60, 0), (18000, 3), (86400, 1), (None, 1)]
    assert (ahead["next"], ahead["exact"]) == ([rows[2], rows[3], rows[4]], True)


def test_a_wrong_parameter_is_named(broker, topic):
    for query in ("within=", "within=1h", "within=60,60", "within=-1", f"within={','.join(map(str, range(33)))}", "next=101", "next=x"):
        status, answer = admin(broker, "GET", f"{admin_path(topic)}/subscription/s/scheduled?{query}")
        assert (status, answer["reason"].split()[0]) == (400, query.partition("=")[0])
