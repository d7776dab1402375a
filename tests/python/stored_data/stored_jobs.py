"""What is new in directories of format 8, for the programs that make stored data and the tests that open it."""

from collections.abc import Callable, Iterable
from urllib.error import HTTPError

from harness.broker import Broker
from harness.polling import eventually
from numbered import connected
from rawpulsar import RawConnection

#: The redelivery count of each message with the text `REJECTED`.
REJECTED, REJECTIONS = "rejected", 3
JOBS_TOPIC = "persistent://public/default/jobs"
#: So many give their subscription a bookmark. A few are too long to be kept in a schedule.
JOBS = [f"job {number:04} ".ljust(3000 if number % 100 == 1 else 0, "x") for number in range(400)]
#: The others were cancelled.
WAITING_JOBS = [job for number, job in enumerate(JOBS) if number % 10]
YEAR_2200_MS = 7_258_118_400_000


def attach(raw: RawConnection, topic: str) -> None:
    raw.producer(topic, schema={"name": "", "schema_data": b"", "type": "String"})
    raw.subscribe(topic, "s", "Shared")


def reject_one(raw: RawConnection) -> None:
    """Publishes a message and rejects it. The consumer has no permits before or after that."""
    ledger, entry = raw.publish(REJECTED.encode()).position
    for _ in range(REJECTIONS):
        raw.flow(1)
        assert raw.expect("MESSAGE").position == (ledger, entry)
        raw.send("REDELIVER_UNACKNOWLEDGED_MESSAGES", consumer_id=1, message_ids=[{"ledgerId": ledger, "entryId": entry}])
    # These receipts also commit the counts.
    raw.ack(raw.publish(b"done").position)


def reject(broker: Broker, part: str) -> dict[str, list[str]]:
    """A topic with a redelivery count: what is left for `s`."""
    topic = f"persistent://public/default/{part}-rejected"
    with connected(broker) as raw:
        attach(raw, topic)
        reject_one(raw)
    return {topic: [REJECTED]}


def is_purged(broker: Broker, ledger: int, entry: int) -> bool:
    try:
        broker.http(f"/admin/v2/{JOBS_TOPIC.replace('://', '/')}/ledger/{ledger}/entry/{entry}")
    except HTTPError as error:
        return error.code == 404
    return False


def store_jobs(broker: Broker, catalogs: Callable[[], Iterable[bytes]]) -> dict[str, list[str]]:
    """Delayed messages among purged ones, until a catalog has their topic with a bookmark and a count: what is due for `s`."""
    with connected(broker) as raw:
        attach(raw, JOBS_TOPIC)
        done = []
        for number, job in enumerate(JOBS):
            receipt = raw.publish(job.encode(), deliver_at_time=YEAR_2200_MS + number * 7919 % len(JOBS) * 1000)
            done += [receipt.position] * (job not in WAITING_JOBS) + [raw.publish(bytes(20_000)).position for _ in range(2)]
        raw.ack(*done)
        reject_one(raw)
        eventually(lambda: raw.stats() and any(is_purged(broker, *at) for at in done[20::40]), "entries are purged", 120, pause=0.2)
    eventually(lambda: any(b"bookmark/" in each for each in catalogs()), "the jobs are stored", 120, pause=0.2)
    return {JOBS_TOPIC: [REJECTED]}
