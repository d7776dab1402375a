"""A fixed case for each exclusion that a client's fault causes. A case fails once the fault is gone, and its exclusion can then go too.

Each case asserts the fault's exact symptom, so that a mistake in the case does not pass for it."""

import asyncio
import sys
import time
import traceback
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, closing, redirect_stdout
from dataclasses import dataclass
from pathlib import Path

from harness.link import Link

from .bench import LARGE, MAX_MESSAGE_SIZE, QUIET_SECONDS, Bench
from .consuming import EARLIEST
from .driver import Drivers, Failed, Handle, Stuck
from .model import PRIVATE_KEY, PUBLIC_KEY, Installation
from .options import python, v5
from .options.java import built, calls, millis
from .sites import Site

Steps = Callable[[Bench], Awaitable[None]]


@dataclass(frozen=True)
class Case:
    #: The beginning of its reason in `exclusions.py`.
    exclusion: str
    steps: Steps


CASES: dict[str, Case] = {}
#: The exclusions that have no case, and why.
WITHOUT_A_CASE = {
    "after a seek on several partitions or topics, Java": "a race between the library's threads",
    "Python was seen to crash, and to alter a dead letter": "a race between the library's threads",
    "Java 4.2.4 was seen to leave a consumer on a partition": "a race between the library's threads",
    "Java 4.2.4 was seen to stay connected to a partition": "a race between the library's threads",
    "a stream consumer of 5.0.1 acknowledges the older": "it needs a key bucket that moves between a prefetch and an acknowledgment",
}


def case(exclusion: str) -> Callable[[Steps], None]:
    return lambda steps: CASES.update({steps.__name__: Case(exclusion, steps)})


def expect(seen: object, symptom: object) -> None:
    assert seen == symptom, f"the fault shows as {symptom!r:.200}, and the case has seen {seen!r:.200}"


async def error_of(step: Awaitable[object]) -> str:
    try:
        await step
    except (Failed, Stuck) as error:
        return str(error)
    return ""


async def expect_crash(step: Awaitable[object]) -> None:
    error = await error_of(step)
    assert "driver has ended" in error, f"the fault ends the process, and the case has seen {error or 'no error'}"


@case("Go 0.19 parses the ciphertext of a batch")
async def go_discards_an_encrypted_batch(b: Bench) -> None:
    consumer = await b.subscribe("go", Decryption=[PUBLIC_KEY, PRIVATE_KEY])
    keys = {"defaultCryptoKeyReader": f"file://{PUBLIC_KEY}", "addEncryptionKey": "key"}
    await b.publish("java", [b"one", b"two"], batchingMaxMessages=2, batchingMaxPublishDelay=millis(60_000), **keys)
    await b.publish("java", [b"single"], enableBatching=False, **keys)
    expect(await b.payloads(consumer, 1), [b"single"])


@case("without `uncompressed_size`, which Python sends")
async def go_returns_only_the_last_chunk(b: Bench) -> None:
    consumer = await b.subscribe("go")
    await b.publish("python", [LARGE], chunking_enabled=True)
    [payload] = await b.payloads(consumer, 1)
    expect((0 < len(payload) <= MAX_MESSAGE_SIZE, LARGE.endswith(payload)), (True, True))


@case("Go 0.19 cannot acknowledge a chunked message")
async def go_cannot_acknowledge_chunks_on_several_topics(b: Bench) -> None:
    consumer = await b.subscribe("go", Topic=None, Topics=[b.topic, b.dead_topic])
    await b.publish_in_chunks(LARGE)
    expect(await error_of(b.settle(consumer, "ack", await b.receive(consumer, 1))), "unable to ack message because consumer is nil")


@case("a reader of Go 0.19 that reconnects")
async def go_reader_skips_an_entry(b: Bench) -> None:
    sent = [b"%d" % number for number in range(40)]
    reader = await b.open("go", "reader", StartMessageID="earliest", ReceiverQueueSize=10)
    await b.publish("rust", sent, batching=False)
    got = await b.payloads(reader, 1)
    await asyncio.sleep(1)
    await b.admin("PUT", "unload")
    await asyncio.sleep(2)
    got += await b.payloads(reader, len(sent), QUIET_SECONDS)
    expect((len(set(sent) - set(got)), sent[-1] in got), (1, True))


@case("a consumer of Go 0.19 that has failed to open a new partition")
async def go_panics_after_it_has_missed_a_partition(b: Bench) -> None:
    await b.admin("PUT", "partitions", 1)
    consumer = await b.subscribe("go", AutoDiscoveryPeriod=3_000_000_000)
    await b.admin("POST", "partitions", 2)
    # The subscription is Exclusive, so the library is refused on the new partition.
    with b.region.connect(b.topic) as rival:
        rival.subscribe(f"{b.topic}-partition-1", "s")
        await asyncio.to_thread(rival.expect_silence, QUIET_SECONDS)
    # `Close` can return while the panic unwinds.
    await error_of(consumer.call("close"))
    await asyncio.sleep(1)
    await expect_crash(consumer.driver.call("options"))


@case("Python crashes when it sends a chunked message")
async def python_crashes_at_a_chunked_dead_letter(b: Bench) -> None:
    consumer = await b.subscribe("python", True, negative_ack_redelivery_delay_ms=100,
                                 dead_letter_policy=python.new("ConsumerDeadLetterPolicy", 1, b.dead_topic))
    await b.publish_in_chunks(LARGE)
    await b.fail_twice(consumer)
    await expect_crash(b.receive(consumer, 1, QUIET_SECONDS))


@case("Python aborts its process if a seek fails")
async def python_aborts_after_a_failed_seek(b: Bench) -> None:
    await b.admin("PUT", "partitions", 2)
    consumer = await b.subscribe("python")
    b.link.lose_answers()
    seek = asyncio.create_task(error_of(consumer.call("seek")))
    await asyncio.sleep(1)
    b.link.cut()
    await seek
    await expect_crash(b.receive(consumer, 1, QUIET_SECONDS))


@case("Python repeats the encryption key in each further chunk")
async def java_cannot_read_encrypted_chunks_from_python(b: Bench) -> None:
    consumer = await b.subscribe("java", defaultCryptoKeyReader=f"file://{PRIVATE_KEY}")
    await b.publish("python", [b"small", LARGE], chunking_enabled=True, encryption_key="key",
                    crypto_key_reader=python.new("CryptoKeyReader", PUBLIC_KEY, PRIVATE_KEY))
    expect(set(await b.payloads(consumer, 1) + await b.payloads(consumer, 1000, QUIET_SECONDS)), {b"small"})


async def queue_with_dead_letters(b: Bench) -> Handle:
    return await b.subscribe("v5", negativeAckRedeliveryBackoff=calls(["exponential", 50, 100]),
                             deadLetterPolicy=built(maxRedeliverCount=1, deadLetterTopic=b.dead_topic))


@case("a queue consumer of 5.0.1 never tries again")
async def v5_gives_up_its_dead_letter_producer(b: Bench) -> None:
    consumer = await queue_with_dead_letters(b)
    await b.site.admin(0, "PUT", f"{b.dead_topic}/subscription/s", EARLIEST)
    with b.region.connect(b.dead_topic) as rival:
        rival.producer(b.dead_topic, producer_access_mode="Exclusive")
        await b.publish_in_chunks(b"during the outage")
        await b.fail_twice(consumer)
        await asyncio.to_thread(rival.expect_silence, QUIET_SECONDS)
    await b.publish_in_chunks(b"afterwards")
    await b.fail_twice(consumer)
    expect(await b.backlog(b.dead_topic), 0)


@case("a queue consumer of 5.0.1 sends dead letters without chunking")
async def v5_keeps_a_large_dead_letter(b: Bench) -> None:
    consumer = await queue_with_dead_letters(b)
    for payload in (b"small", LARGE):
        await b.publish_in_chunks(payload)
        await b.fail_twice(consumer)
    expect((await b.backlog(b.dead_topic), (await b.subscription())["msgBacklog"]), (1, 3))


@case("a checkpoint consumer of 5.0.1 is sent encrypted messages")
async def v5_checkpoint_returns_no_encrypted_message(b: Bench) -> None:
    policy = built(privateKeyProvider=v5.KEYS)
    queue = await b.subscribe("v5", encryptionPolicy=policy)
    await b.publish("v5", [b"secret"], encryptionPolicy=built(publicKeyProvider=v5.KEYS, keyName="key"))
    checkpoint = await b.open("v5", "checkpoint", startPosition=calls(["earliest"]), encryptionPolicy=policy)
    expect((await b.payloads(queue, 1), await b.payloads(checkpoint, 1, QUIET_SECONDS)), ([b"secret"], []))


@case("after an acknowledgment timeout, Java drops the messages of partitions")
async def java_drops_a_new_partition_after_a_timeout(b: Bench) -> None:
    await b.admin("PUT", "partitions", 1)
    consumer = await b.subscribe("java", subscriptionType="Failover", ackTimeout=millis(2000), ackTimeoutTickTime=millis(100),
                                 autoUpdatePartitionsInterval=[1, "SECONDS"])
    await b.publish_in_chunks(b"times out")
    await b.settle(consumer, "ack", await b.receive(consumer, 2))
    await b.admin("POST", "partitions", 2)
    await b.publish("rust", [b"new"], topic=f"{b.topic}-partition-1")
    await b.await_figure("msgOutCounter", 1, f"{b.topic}-partition-1")
    expect(await b.payloads(consumer, 1, QUIET_SECONDS), [])


@case("a cumulative acknowledgment takes the chunks of a message")
async def python_drops_a_message_that_a_reconnect_interrupts(b: Bench) -> None:
    consumer = await b.subscribe("python")
    rate = {"dispatchThrottlingRateInMsg": 1, "dispatchThrottlingRateInByte": -1, "ratePeriodInSecond": 3600}
    await b.admin("POST", "dispatchRate", rate)
    with b.region.connect(b.topic) as producer:
        producer.producer(b.topic)
        for index in range(2):
            producer.publish(b"half", uuid="u", chunk_id=index, num_chunks_from_msg=2, total_chunk_msg_size=8, uncompressed_size=8)
    await b.await_figure("msgOutCounter", 1)
    await b.admin("PUT", "unload")
    await b.admin("DELETE", "dispatchRate")
    await b.publish_in_chunks(b"after")
    got = await b.receive(consumer, 1)
    expect([it.message.payload for it in got], [b"after"])
    await b.settle(consumer, "cumulative", got)
    await consumer.close()
    expect(await b.backlog(), 0)


async def run_case(name: str, site: Site) -> str:
    """Returns the report of a failure."""
    with Link([site.brokers[0].port], []) as link:
        bench = Bench(site, link, name)
        try:
            await CASES[name].steps(bench)
        except (AssertionError, Failed, Stuck):
            return f'FAILED --client-faults {name}\n    if the fault is gone, remove "{CASES[name].exclusion}..."\n{traceback.format_exc()}'
        finally:
            # A faulty client may not close, and would go on connecting to a port that is given up now.
            for language, client in bench.clients.items():
                try:
                    await asyncio.wait_for(client.close(), 3)
                except (TimeoutError, Stuck):
                    site.drivers.kill(language)
    return ""


async def check(names: list[str], binary: Path, folder: Path, patience: float) -> int:
    """Returns how many cases have failed."""
    (own := folder / "client-faults").mkdir()
    failures, console = 0, sys.stdout
    with closing(Drivers(folder, patience)) as drivers, open(own / "site.log", "w") as log, redirect_stdout(log), ExitStack() as stack:
        site = Site(Installation(0, "single", {"maxMessageSize": MAX_MESSAGE_SIZE}, []), binary, own, drivers, stack)
        for name in names:
            began, report = time.monotonic(), await run_case(name, site)
            failures += bool(report)
            print(report or f"{name}: still so, {time.monotonic() - began:.0f} s", file=console, flush=True)
    return failures
