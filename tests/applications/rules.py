"""The checker. Each rule reads a history, and yields what contradicts it."""

import re
from collections import Counter
from collections.abc import Iterator

from . import backlog, diagnosis
from .exclusions import LOSE_RECEIPTS
from .history import History, Sent
from .model import Application, Subscription

#: Errors that no client or application tries again, in the spellings of all libraries.
FINAL = re.compile("IncompatibleSchema|NotAllowed|TopicNotFound|TopicDoesNotExist|SubscriptionNotFound|Fenced|Checksum|InvalidTopicName|"
                   "InvalidConfiguration|NoSuchMethod|IllegalArgument|MessageTooBig|QuotaExceeded")


def missing(history: History, it: Subscription) -> list[str]:
    """The confirmed messages that the subscription is still owed."""
    seen = history.subscriptions[it.name]
    done = seen.finished | {letter.id for letter in seen.dead_letters}
    return [name for name, sent in history.sent.items()
            if sent.outcome == "confirmed" and name not in done and sent.at > seen.waived_until.get(sent.kind, 0)]


def delivery(history: History, it: Subscription) -> Iterator[str]:
    seen = history.subscriptions[it.name]
    if history.stalls:
        return
    if lacking := missing(history, it):
        yield f"{len(lacking)} confirmed messages have not arrived, such as {' '.join(lacking[:6])}; the backlog is {seen.backlog}"
    else:
        yield from backlog.violations(history, it)


def content(history: History, it: Subscription) -> Iterator[str]:
    seen = history.subscriptions[it.name]
    for got in seen.deliveries + seen.dead_letters:
        if not (sent := history.sent.get(got.id)):
            yield f"nobody has sent the message with the properties {got.properties}"
        elif (got.payload, got.key) != (sent.payload, sent.key) or not sent.properties.items() <= got.properties.items():
            yield f"{got.id} was sent with {len(sent.payload)} bytes and key {sent.key!r}, and differs: {len(got.payload)}, {got.key!r}"
        elif sent.outcome == "aborted":
            yield f"{got.id} belongs to an aborted transaction"


def selection(history: History, it: Subscription) -> Iterator[str]:
    if "reselect" not in it.actions:
        for got in history.subscriptions[it.name].deliveries:
            if got.id in history.sent and history.sent[got.id].kind not in it.kinds(got.worker):
                yield f"worker {got.worker} has not selected {got.id}"


def is_ordered(sent: Sent, it: Subscription) -> bool:
    if it.type == "Shared" or sent.outcome != "confirmed" or sent.delay_millis or it.app.has("grow", "fail_over"):
        return False
    if it.drops_chunks and sent.producer.packing == "chunks":
        return False
    if sent.producer.reorders_first_sends and not it.app.has("plain"):  # Only the first send to one partition is awaited.
        return False
    is_lazy = it.app.has("partitioned") and sent.producer.options.get("lazy_start_partitioned_producers")
    if is_lazy and sent.producer.language == "python":  # See docs/compatibility.md.
        return False
    if it.type == "Key_Shared":
        return bool(sent.key) and it.key_mode != "unordered" and sent.producer.packing != "batches" and not it.retries
    return bool(sent.key) or it.app.has("plain")


def order(history: History, it: Subscription) -> Iterator[str]:
    """Messages of one producer and key first arrive in the order of their sends. What was waived may come after a step back."""
    seen, last = history.subscriptions[it.name], dict[tuple[str, str], Sent]()
    for name in dict.fromkeys(got.id for got in seen.deliveries):
        if (sent := history.sent.get(name)) and is_ordered(sent, it) and sent.at > seen.waived_until.get(sent.kind, 0):
            line = (sent.producer.name, sent.key)
            if line in last and last[line].number > sent.number:
                yield f"{name} first arrives after {last[line].id}"
            last[line] = sent


def may_be_replayed_with_gaps(history: History, sent: Sent) -> bool:
    """A delayed message leaves a gap in the ids of its burst's batch, whose replay is then not deduplicated (docs/compatibility.md)."""
    burst = (each for each in history.sent.values() if each.producer is sent.producer and each.burst == sent.burst)
    return sent.producer.is_numbered and sent.producer.batches and not sent.delay_millis and any(each.delay_millis for each in burst)


def deduplication(history: History, it: Subscription) -> Iterator[str]:
    """No message has two positions. Another region, a child segment and a retry topic give it a new one.

    That holds without deduplication too while no receipt is lost, because a broker answers a producer before it sends it away."""
    is_stored_once = it.app.has("deduplication") or not it.app.has(*LOSE_RECEIPTS, "postgres")  # There a slow broker is fenced.
    # A Go producer that loses its connection while it reopens sends its queue twice (docs/compatibility.md).
    go_may_resend = not it.app.has("deduplication") and it.app.has("restart", "restore")
    if is_stored_once and not it.app.has("fail_over", "scalable") and it.failure != "later":
        positions: dict[str, str] = {}
        for got in history.subscriptions[it.name].deliveries:
            # The part of a batch that a worker selects has an entry id of its own, which depends on the other messages in it.
            is_part = int(got.position.partition(":")[2] or 0) >= 1 << 62
            is_resent = go_may_resend and got.id in history.sent and history.sent[got.id].producer.language == "go"
            if not is_part and not is_resent and positions.setdefault(got.id, got.position) != got.position:
                if got.id not in history.sent or not may_be_replayed_with_gaps(history, history.sent[got.id]):
                    yield f"{got.id} is stored at {positions[got.id]} and at {got.position}"


def retries(history: History, it: Subscription) -> Iterator[str]:
    """A message is charged only with its own failures, and with those of the messages that can reach a worker in one batch with it."""
    seen = history.subscriptions[it.name]
    if it.type != "Shared" or it.failure == "timeout" or it.app.installation.settings.get("countLostDeliveries") or it.app.has("fail_over"):
        return

    def unit(name: str) -> object:
        sent = history.sent.get(name)
        return (sent.producer.name, sent.burst, it.is_divided and sent.kind % it.size) if sent and sent.producer.batches else name

    failures = Counter(map(unit, seen.failures.elements()))
    for got in seen.dead_letters:
        if failures[unit(got.id)] < it.retries:
            yield f"{got.id} is a dead letter after {failures[unit(got.id)]} failures, with {it.retries} retries allowed"
        elif (it.language, it.success, it.failure) == ("rust", "transaction", "") and not seen.failures[got.id]:
            yield f"{got.id} is a dead letter, although only transactions of other messages have aborted"
    for got in seen.deliveries:
        if got.redeliveries and not failures[unit(got.id)]:
            yield f"{got.id} has the redelivery count {got.redeliveries} without a failure"


def discards(app: Application, history: History) -> Iterator[str]:
    """The broker discards only for reasons that the application has given, and counts what it has discarded."""
    if history.discards is None:
        return
    actions = {action for it in app.subscriptions for action in it.actions}
    # A broker may recognise an identical resend without deduplication.
    given = {"duplicate": app.has("deduplication", "regions") or any(map(backlog.may_send_twice, app.producers)),
             "skipped": "clear" in actions, "subscription_deleted": "recreate" in actions,
             "selector": any(it.selector in ("subscription", "drop") for it in app.subscriptions),
             "other_cluster": any(it.is_replicated for it in app.subscriptions),
             "incomplete_chunks": app.has("chunks")}
    for reason, count in history.discards.items():
        if not given.get(reason):
            yield f"{count} messages are discarded for the reason {reason}"
    # The counts begin anew when the topic is loaded, and a backlog is counted in entries.
    if app.has("unload", "restart", "kill", "restore", "postgres", "fail_over") or app.installation.settings.get("faultUnloadTopics"):
        return
    if any(it.keeps_unselected for it in app.subscriptions) or history.stalls:
        return
    drained = [seen for seen in history.subscriptions.values() if seen.backlog == 0]
    confirmed = {name for name, sent in history.sent.items() if sent.outcome == "confirmed" and sent.producer.region == 0}
    unseen = [history.sent[name] for seen in drained for name in confirmed - {got.id for got in seen.deliveries + seen.dead_letters}]
    counted = sum(count for reason, count in history.discards.items() if reason != "duplicate")
    is_exact = (all(it.packing == "single" for it in app.producers) and actions <= {"reopen", "stall"} and not app.has("cut", "regions")
                and len(confirmed) == len(history.sent))
    if counted < sum(not sent.producer.batches for sent in unseen) or (is_exact and counted != len(unseen)):
        yield f"{len(unseen)} confirmed messages have left a backlog unseen, and the broker has counted {dict(history.discards)}"


def judge(app: Application, history: History) -> list[str]:
    """The first violation of each rule by each party."""
    found = [f"progress: {text}" for text in history.stalls]
    found += [f"refusal: {who}: {text}" for who, text in dict(each for each in history.errors if FINAL.search(each[1])).items()]
    for it in app.subscriptions:
        for rule in (delivery, content, selection, order, deduplication, retries):
            if text := next(rule(history, it), None):
                found.append(f"{rule.__name__}: {it.name} ({it.language}, {it.type}): {text}")
    found += [f"diagnosis: {text}" for text in diagnosis.violations(app, history)]
    return found + [f"discards: {text}" for text in discards(app, history)]
