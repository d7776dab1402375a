"""Dead letters of the Java and Go clients, and encrypted messages, as the libraries write them."""

import asyncio
import importlib
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pulsar
import pytest
from playwright.sync_api import expect

from controls import button, column, confirm
from harness.polling import LIMIT_MS, LIMIT_SECONDS
from harness.programs import ROOT
from publishing import admin, admin_path, make_partitions, topic_stats

JOBS = "persistent://public/default/jobs"
DEAD = f"{JOBS}-s-DLQ"


async def reject_until_dead(broker, folder, language):
    if language == "java":
        policy = importlib.import_module("applications.options.java").built(maxRedeliverCount=1, deadLetterTopic=DEAD)
        options = {"topic": JOBS, "subscriptionName": "s", "subscriptionType": "Shared", "deadLetterPolicy": policy,
                   "negativeAckRedeliveryDelay": [100, "MILLISECONDS"]}
    else:
        options = {"Topic": JOBS, "SubscriptionName": "s", "Type": 1, "NackRedeliveryDelay": 100_000_000,
                   "DLQ": {"MaxDeliveries": 2, "DeadLetterTopic": DEAD}}
    with closing(importlib.import_module("applications.driver").Drivers(folder, LIMIT_SECONDS)) as drivers:
        client = await drivers[language].create("connect", url=broker.url, transactions=False, timeout=60)
        consumer = await client.driver.create("open", client=client.number, kind="consumer", schema=False, options=options)
        async with asyncio.timeout(LIMIT_SECONDS):
            while topic_stats(broker, f"{JOBS}-partition-0")["subscriptions"]["s"]["msgBacklog"]:
                if tokens := [it["token"] for it in await consumer.call("receive", most=1) or []]:
                    await consumer.call("settle", how="nack", tokens=tokens, transaction=0)


@pytest.mark.long
@pytest.mark.parametrize("language", ["java", "go"])
def test_a_dead_letter_of_another_library_is_shown_and_replayed(page, broker, client, tmp_path, monkeypatch, language):
    if "JAVA_HOME" not in os.environ:
        pytest.skip("needs the drivers of `scripts/test downloads`")
    monkeypatch.syspath_prepend(ROOT / "tests")
    make_partitions(broker, JOBS, 1)
    for topic in JOBS, DEAD:
        assert admin(broker, "PUT", f"{admin_path(topic)}/subscription/s")[0] == 204
    client.create_producer(JOBS).send("job €".encode(), partition_key="k", properties={"shop": "eu"})
    # Playwright has its own event loop on this thread.
    with ThreadPoolExecutor(1) as thread:
        thread.submit(asyncio.run, reject_until_dead(broker, tmp_path, language)).result()
    page.goto(f"/#/topic?name={DEAD}&tab=messages&subscription=s")
    expect(column(page, "Value").locator("code")).to_have_text(["job €"])
    expect(column(page, "Key")).to_have_text(["k"])
    button(page, "Replay the whole backlog").click()
    confirm(page, "Replay 1 letter")
    again = client.subscribe(JOBS, "s", pulsar.ConsumerType.Shared).receive(LIMIT_MS)
    assert (again.data().decode(), again.partition_key(), again.properties()["shop"]) == ("job €", "k", "eu")


def test_an_encrypted_message_is_shown_as_stored_and_says_so(page, client, tmp_path):
    private, public = tmp_path / "private.pem", tmp_path / "public.pem"
    subprocess.run(["openssl", "genrsa", "-traditional", "-out", private, "2048"], check=True)
    subprocess.run(["openssl", "rsa", "-in", private, "-pubout", "-out", public], check=True)
    client.subscribe("secrets", "s").close()
    keys = pulsar.CryptoKeyReader(str(public), str(private))
    producer = client.create_producer("secrets", encryption_key="k", crypto_key_reader=keys, schema=pulsar.schema.StringSchema())
    producer.send("top secret", partition_key="visible")
    page.goto("/#/topic?name=secrets&tab=messages")
    expect(column(page, "Key")).to_have_text(["visible"])
    expect(column(page, "Value")).to_contain_text(["The payload is encrypted."])
    expect(column(page, "Value")).not_to_contain_text("top secret")
