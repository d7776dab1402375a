"""Which entries may remain in a backlog when all messages are acknowledged, and which must."""

from collections import Counter
from collections.abc import Iterator

from .exclusions import CLOSE, DISCONNECT, LOSE_RECEIPTS, does
from .history import Backlog, Entry, History, Sent
from .model import Producer, Subscription


def may_send_twice(it: Producer) -> bool:
    """Whether its library can send again what is stored. A slow broker on PostgreSQL is fenced, which loses receipts.

    A Go producer that loses its connection while it reopens sends its queue twice (docs/compatibility.md)."""
    return it.app.has(*LOSE_RECEIPTS, "postgres") or (it.language == "go" and it.app.has("restart", "restore"))


def ignores_index_acks(it: Subscription) -> bool:
    """A client skips the parts of a redelivered batch that it has acknowledged, even if the broker ignores that (docs/compatibility.md)."""
    is_ignored = it.has_index_acks and it.app.installation.settings.get("acknowledgmentAtBatchIndexLevelEnabled") is False
    return is_ignored and (it.app.has(*DISCONNECT) or does(it, "reset", "seek"))


def acknowledges_in_part(history: History, it: Subscription, name: str) -> str:
    """The fault by which the client may have acknowledged only some chunks of this message (docs/compatibility.md)."""
    seen = history.subscriptions[it.name]
    is_dead = any(letter.id == name for letter in seen.dead_letters)
    # The broker completes the acknowledgment of a last chunk, unless it has begun to deliver anew.
    is_interrupted = it.app.has(*DISCONNECT, "kill_driver") or does(it, "reset", *CLOSE)
    if not is_interrupted or (name not in seen.finished and not is_dead):
        return ""
    if it.language == "go":
        return "Go acknowledges chunks one by one, and may have been interrupted"
    if it.language in ("java", "v5") and it.failure == "nack" and it.is_shared and seen.failures[name]:
        if is_dead:
            return "Java acknowledges only the last chunk of a dead letter"
        if max(Counter((got.worker, got.redeliveries) for got in seen.deliveries if got.id == name).values(), default=0) > 1:
            return "Java forgets the chunks of one copy when it asks for the other again"
    return ""


def indexes(entries: list[Entry], of: Entry) -> Counter[int]:
    """How often each chunk of the same message is among the entries. A named producer can use a uuid again for another message."""
    assert of.chunk
    return Counter(it.chunk.index for it in entries if it.chunk and (it.id, it.chunk.uuid) == (of.id, of.chunk.uuid))


def explain_chunk(history: History, it: Subscription, part: Backlog, entry: Entry, sent: Sent) -> str:
    """A broker deletes only the beginning of a topic, so the stored entries include all that follow a remaining one."""
    assert entry.chunk
    stored = indexes(part.stored, entry)
    # Of a segment only the size of the backlog is known.
    left = indexes(part.entries or [], entry)
    if not stored[entry.chunk.count - 1] and (sent.is_interrupted or it.app.has("scalable")):
        return "its producer has not sent the last chunk to this topic"
    may_repeat = sent.is_interrupted or (may_send_twice(sent.producer) and not it.app.has("deduplication"))
    if may_repeat and (stored[entry.chunk.index] > 1 or not stored[0]):
        return "it is stored twice"
    if entry.chunk.index and not left[0] and sent.at < history.subscriptions[it.name].cleared_at:
        return "its first chunk was cleared"
    return acknowledges_in_part(history, it, sent.id) if len(left) < entry.chunk.count else ""


def explain(history: History, it: Subscription, part: Backlog, entry: Entry) -> str:
    """Why the entry may remain; empty if it must not."""
    if entry.is_unselected:
        return "no consumer selects it"
    if not entry.id:
        return "the broker has ignored the acknowledgments of its messages" if ignores_index_acks(it) else ""
    return explain_chunk(history, it, part, entry, history.sent[entry.id]) if entry.chunk and entry.id in history.sent else ""


def listed(entries: list[Entry]) -> str:
    return ", ".join(map(str, entries[:6])) + ", ..." * (len(entries) > 6)


def surplus(history: History, it: Subscription, part: Backlog) -> Iterator[str]:
    if part.entries is None:
        if part.size > (most := sum(bool(explain(history, it, part, entry)) for entry in part.stored)):
            yield f"{part.topic} has a backlog of {part.size}, and the history explains {most}"
    elif unexplained := [entry for entry in part.entries if not explain(history, it, part, entry)]:
        yield f"nothing explains {len(unexplained)} entries in the backlog of {part.topic}: {listed(unexplained)}"
    elif part.size != len(part.entries):
        yield f"{part.topic} has a backlog of {part.size}, and a reader gets {len(part.entries)} unacknowledged entries"


def shortfall(history: History, it: Subscription, parts: list[Backlog]) -> Iterator[str]:
    """Unselected messages wait for another consumer, unless a cumulative acknowledgment has passed them or the backlog was cleared."""
    if not it.keeps_unselected or it.success == "cumulative" or history.subscriptions[it.name].cleared_at:
        return
    for part in parts:
        # A broker need not keep chunks that no consumer can join.
        kept = [entry for entry in part.stored if entry.is_unselected and (not entry.chunk or is_whole(part, entry))]
        if part.size < len(kept) or (part.entries is not None and not set(kept) <= set(part.entries)):
            yield f"{part.topic} has {len(kept)} unselected entries, of which some have left its backlog of {part.size}"
    stored = {entry.id for part in parts for entry in part.stored}
    for name, sent in history.sent.items():
        if sent.outcome == "confirmed" and sent.kind not in it.kinds(0) and not sent.producer.batches and name not in stored:
            yield f"{name} was not selected, and is not stored"


def is_whole(part: Backlog, entry: Entry) -> bool:
    assert entry.chunk
    return indexes(part.stored, entry) == Counter(range(entry.chunk.count))


def needs_inspection(history: History, it: Subscription) -> bool:
    return it.type != "Reader" and (history.subscriptions[it.name].backlog != 0 or it.keeps_unselected)


def violations(history: History, it: Subscription) -> Iterator[str]:
    seen = history.subscriptions[it.name]
    if not needs_inspection(history, it):
        return
    if seen.remains is None or seen.backlog != sum(part.size for part in seen.remains):
        yield f"all messages are acknowledged, and the backlog is {seen.backlog}"
        return
    for part in seen.remains:
        yield from surplus(history, it, part)
    yield from shortfall(history, it, seen.remains)


def summary(history: History, it: Subscription) -> Counter[str]:
    """How many entries remain for each reason."""
    found = Counter[str]()
    for part in history.subscriptions[it.name].remains or [] if needs_inspection(history, it) else []:
        found += Counter({"they are in segments, and only counted": part.size if part.entries is None else 0})
        found += Counter(explain(history, it, part, entry) for entry in part.entries or [])
    return found
