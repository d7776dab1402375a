"""Whole numbers in other spellings, by a policy's route and in the document of a new namespace."""

import uuid

import pulsar
import pytest
from test_admin_topics import Admin


def policies(number):
    """The route, the field and a value of some policies."""
    return [
        ("messageTTL", "message_ttl_in_seconds", number(3600)),
        ("maxProducersPerTopic", "max_producers_per_topic", number(1)),
        ("retention", "retention_policies", {"retentionTimeInMinutes": number(-1), "retentionSizeInMB": number(2048)}),
    ]


@pytest.mark.parametrize("number", [float, str])
@pytest.mark.parametrize("way", ["route", "document"])
def test_a_number_in_another_spelling_is_shown_and_enforced_as_an_integer(broker, client, way, number):
    admin, name = Admin(broker), f"public/spelled-{uuid.uuid4().hex[:8]}"
    namespace = f"/admin/v2/namespaces/{name}"
    if way == "document":
        admin.does("PUT", namespace, {field: value for _, field, value in policies(number)})
    else:
        admin.does("PUT", namespace)
        for route, _, value in policies(number):
            admin.does("POST", f"{namespace}/{route}", value)
    for route, field, value in policies(int):
        assert admin.get(f"{namespace}/{route}") == admin.get(namespace)[field] == value
    first = client.create_producer(f"{name}/t")
    with pytest.raises(pulsar.ProducerBusy):
        client.create_producer(f"{name}/t")
    first.close()


def test_a_document_with_an_unreadable_policy_creates_no_namespace(broker):
    admin, namespace = Admin(broker), f"/admin/v2/namespaces/public/unreadable-{uuid.uuid4().hex[:8]}"
    admin.does("PUT", namespace, {"message_ttl_in_seconds": "soon"}, 400)
    admin.does("GET", namespace, None, 404)
