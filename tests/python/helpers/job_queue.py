"""A job queue under faults, with a model of what each subscription is owed. Brokers run with `FLAGS`."""

import json
import os
import random
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from urllib.error import HTTPError

from harness.broker import BrokerProcess
from harness.polling import LIMIT_SECONDS, eventually
from numbered import body, connected
from rawpulsar import RawConnection, frames
from rawpulsar.connection import Frame
from stored_data.stored_directory import call

ROUNDS = int(os.environ.get("VELA_FAULT_ROUNDS", "2"))
FLAGS = ["--is-delayed-delivery-deliver-at-time-strict=true", "--segment-cleaning-interval-seconds=1", "--buffer-memory=8"]
TOPIC = "persistent://public/default/jobs"
PATH = "/admin/v2/persistent/public/default/jobs"
WEEK_MS = 7 * 86_400_000
#: The longest delay of a job that falls due in the test. Many rounds let jobs wait through many faults.
DELAY_MS = min(ROUNDS, 90) * 1000
#: A broker reads the wall clock now and then, and counts on from there.
CLOCK_SLACK_MS = 50
JOBS_IN_A_ROUND = 2000
WINDOW = 500


def now_ms() -> int:
    return int(time.time() * 1000)


def attach(link: RawConnection, command: str, **fields: object) -> None:
    """Opens a producer or a consumer. The shard may still be loading, and the former consumer may still be known."""

    def is_accepted() -> bool:
        link.send(command, topic=TOPIC, request_id=next(link.ids), **fields)
        answer = link.next()
        assert answer.get("error") in (None, "ServiceNotReady", "ConsumerBusy"), answer
        return bool(answer.type != "ERROR")

    eventually(is_accepted, f"{command} {fields} is accepted")


@dataclass
class Job:
    #: 0 without a delay.
    due_ms: int
    size: int
    #: Known from its receipt.
    id: dict[str, int] | None = None


@dataclass
class Subscription:
    """A job that is neither `owed` nor `ended` may come or not: a fault has cut off its receipt, or that of its acknowledgment."""

    name: str
    type: str
    owed: set[int] = field(default_factory=set)
    #: Why a job must not come any more.
    ended: dict[int, str] = field(default_factory=dict)


class Worker:
    """A consumer that checks each delivery against the model. It does not acknowledge the jobs for which `keeps` says so."""

    def __init__(self, link: RawConnection, subscription: Subscription, jobs: list[Job], keeps: Callable[[], bool]) -> None:
        self._link, self._subscription, self._jobs, self._keeps = link, subscription, jobs, keeps
        self._unconfirmed: deque[list[int]] = deque()
        self._seen: set[int] = set()
        attach(link, "SUBSCRIBE", subscription=subscription.name, subType=subscription.type, consumer_id=1)
        link.flow(WINDOW)

    def work(self) -> None:
        """Takes what has come, and acknowledges it."""
        messages: list[tuple[int, object]] = []
        try:
            while len(messages) < WINDOW:
                frame = self._link.next(0.02)
                if frame.type == "ACK_RESPONSE":
                    assert frame.get("error") is None, frame
                    self._subscription.ended |= dict.fromkeys(self._unconfirmed.popleft(), "acknowledged")
                else:
                    messages.append((self._check(frame), frame["message_id"]))
        except TimeoutError:
            pass
        if done := {number: message_id for number, message_id in messages if not self._keeps()}:
            self._subscription.owed.difference_update(done)
            self._unconfirmed.append(list(done))
            self._link.send("ACK", consumer_id=1, ack_type="Individual", message_id=list(done.values()), request_id=next(self._link.ids))
        if messages:
            self._link.flow(len(messages))

    def catch_up(self, until_ms: int) -> None:
        """Works until each job has come that is owed by that time."""
        missing = {number for number in self._subscription.owed if self._jobs[number].due_ms <= until_ms}

        def has_all() -> bool:
            self.work()
            return missing <= self._seen

        def complaint() -> str:
            late = [(number, self._jobs[number]) for number in sorted(missing - self._seen)]
            return f"at {now_ms()}, {self._subscription.name} lacks {len(late)} jobs, such as {late[:5]}"

        eventually(has_all, complaint, LIMIT_SECONDS + DELAY_MS / 1000, pause=0)

    def _check(self, message: Frame) -> int:
        assert message.type == "MESSAGE", message
        payload, subscription = message.payload, self._subscription
        number = int.from_bytes(payload[:8])
        job, what = self._jobs[number], f"job {number} of {subscription.name} at {message.position}"
        assert payload == body(number, job.size), f"{what} is altered"
        assert number not in subscription.ended, f"{what} was {subscription.ended[number]}"
        assert number not in self._seen, f"{what} came twice to one consumer"
        assert subscription.type == "Exclusive" or job.due_ms <= now_ms() + CLOCK_SLACK_MS, f"{what} is {job.due_ms - now_ms()} ms early"
        self._seen.add(number)
        return number


class JobQueue:
    """One topic. `workers` has a consumer in each round, and jobs of it are cancelled. `audit` is read seldom, and is owed all."""

    def __init__(self, owner: Callable[[], BrokerProcess], dice: random.Random, store_may_fail: bool = False) -> None:
        self._owner, self._dice, self._store_may_fail = owner, dice, store_may_fail
        self._jobs: list[Job] = []
        self._workers, self._audit = Subscription("workers", "Shared"), Subscription("audit", "Key_Shared")
        self._subscriptions = (self._workers, self._audit)
        for subscription in self._subscriptions:
            call(owner(), "PUT", f"{PATH}/subscription/{subscription.name}")

    def survive(self, faults: Sequence[Callable[[], object]]) -> None:
        """Each fault comes once before any is repeated, and returns when the topic is served again."""
        for number in range(ROUNDS):
            fault = faults[number] if number < len(faults) else self._dice.choice(faults)
            print(f"round {number}: {fault.__name__} at {self._owner().url}")
            with self.busy(sorts=number == 0):
                fault()
        self.check()

    def check(self) -> None:
        """Each subscription must get all that it is owed. No round may follow."""
        last_ms = now_ms() + DELAY_MS
        for subscription in self._subscriptions:
            self._drain(subscription, last_ms)
        cancelled = sum(reason == "cancelled" for reason in self._workers.ended.values())
        print(f"{len(self._jobs)} jobs, of which {cancelled} were cancelled")

    @contextmanager
    def busy(self, sorts: bool) -> Iterator[None]:
        """A round. Sends, deliveries and acknowledgments are in flight when the block begins."""
        broker, dice = self._owner(), self._dice
        with ExitStack() as stack:
            producer = stack.enter_context(connected(broker))
            attach(producer, "PRODUCER", producer_id=1)
            self._publish(producer, JOBS_IN_A_ROUND // 2)
            if sorts:
                self._await_table(broker, producer)
            self._cancel(broker, has_consumer=False)
            read = self._subscriptions if dice.random() < 0.3 else [self._workers]
            workers = [Worker(stack.enter_context(connected(broker)), each, self._jobs, lambda: dice.random() < 0.05) for each in read]
            self._publish(producer, JOBS_IN_A_ROUND // 2)
            self._cancel(broker, has_consumer=True)
            for worker in workers:
                # Otherwise the next fault would end a stall before it shows.
                if dice.random() < 0.7:
                    worker.catch_up(now_ms() + dice.randrange(500))
                worker.work()
            assert broker.metric("vela_invariant_broken_total") == 0
            self._send(producer, [now_ms() + dice.randrange(DELAY_MS) for _ in range(20)])
            yield

    def _await_table(self, broker: BrokerProcess, producer: RawConnection) -> None:
        def has_table() -> bool:
            self._publish(producer, 200)
            return bool(broker.metric("vela_tables"))

        eventually(has_table, "jobs are in a table", pause=0.1)

    def _send(self, producer: RawConnection, times: list[int]) -> range:
        numbers, sends = range(len(self._jobs), len(self._jobs) + len(times)), []
        for number, due_ms in zip(numbers, times, strict=True):
            job = Job(due_ms, 16_000 if self._dice.random() < 0.03 else 64)
            self._jobs.append(job)
            entry = frames.entry_bytes(body(number, job.size), checksum="none", sequence_id=number, partition_key=str(number % 50),
                                       deliver_at_time=due_ms or None)
            sends.append(frames.send_frame(entry, producer_id=1, sequence_id=number))
        producer.write(b"".join(sends))
        return numbers

    def _publish(self, producer: RawConnection, count: int) -> None:
        def time_of_job() -> int:
            soon = now_ms() + self._dice.randrange(DELAY_MS)
            return self._dice.choice([0, soon, soon, soon + WEEK_MS])

        numbers = self._send(producer, [time_of_job() for _ in range(count)])
        for number in numbers:
            ledger, entry = producer.expect("SEND_RECEIPT", sequence_id=number).position
            self._jobs[number].id = {"ledgerId": ledger, "entryId": entry}
        for subscription in self._subscriptions:
            subscription.owed.update(numbers)

    def _cancel(self, broker: BrokerProcess, has_consumer: bool) -> None:
        """With a consumer, a job may be on its way if its time came before the answer."""
        workers = self._workers
        chosen = self._dice.sample(sorted(number for number in workers.owed if self._jobs[number].due_ms), 100)
        ids = [self._jobs[number].id for number in chosen]

        def is_cancelled() -> bool:
            try:
                call(broker, "POST", f"{PATH}/subscription/{workers.name}/skipByMessageIds", {"type": "messageId", "messageIds": ids})
            except HTTPError as error:
                if not (error.code == 503 and self._store_may_fail):
                    raise
                return False
            return True

        eventually(is_cancelled, "the broker takes the cancellation", pause=0.5)
        safe_from_ms = now_ms() + CLOCK_SLACK_MS if has_consumer else 0
        workers.owed.difference_update(chosen)
        workers.ended |= {number: "cancelled" for number in chosen if self._jobs[number].due_ms > safe_from_ms}

    def _drain(self, subscription: Subscription, last_ms: int) -> None:
        """First all that falls due. Then next week's jobs, by an Exclusive consumer, for which delays do not hold."""
        broker = self._owner()

        def has_only_owed(worker: Worker) -> bool:
            worker.work()
            stats = json.loads(broker.http(f"{PATH}/stats"))["subscriptions"][subscription.name]
            return bool(stats["msgBacklog"] == len(subscription.owed))

        for until_ms in (last_ms, last_ms + WEEK_MS):
            with connected(broker) as link:
                worker = Worker(link, subscription, self._jobs, keeps=lambda: False)
                worker.catch_up(until_ms)
                eventually(lambda worker=worker: has_only_owed(worker), f"{subscription.name} has a backlog of {len(subscription.owed)}")
            subscription.type = "Exclusive"
        assert not subscription.owed
