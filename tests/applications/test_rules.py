"""Each rule notices a history that breaks it."""

from dataclasses import replace

import pytest

from . import logs, rules
from .history import Backlog, Chunk, Delivery, Diagnosis, Entry, Finding, History, Sent
from .model import MISFIT, Application, Installation, Producer, Subscription, Trouble

TWICE, LEFT = ["deduplication"], ["delivery"]


class Case:
    """Three messages, of the kinds 0 to 2, have been delivered and acknowledged."""

    def __init__(self, kind="Exclusive"):
        self.app = app = Application(0, Installation(0, "single", {}, []), "plain", ["deduplication"], [])
        app.producers = [Producer(app, "p", "java", 0, "single", False, False, True, False, False)]
        self.it = Subscription(app, "s", "java", kind, 1, "ack", "nack", 1, "", True, "auto", "name", False, False, False, [])
        app.subscriptions, self.history = [self.it], History(discards={})
        self.seen = self.history.subscriptions["s"]
        self.seen.backlog, self.got = 0, self.seen.deliveries
        for number in range(3):
            sent = Sent(app.producers[0], number, 0, number, "", 0, b"text", outcome="confirmed")
            self.history.sent[sent.id] = sent
            self.got.append(Delivery(0, sent.payload, "", sent.properties, f"1:{number}", 0))
            self.seen.finished.add(sent.id)

    def keep(self, stored, left):
        self.seen.backlog, self.seen.remains = len(left), [Backlog("t", len(left), stored, [stored[at] for at in left])]

    def broken(self):
        return sorted({text.partition(":")[0] for text in rules.judge(self.app, self.history)})


@pytest.mark.parametrize(("rule", "change"), [
    ("delivery", lambda c: c.seen.finished.pop()),
    ("delivery", lambda c: setattr(c.seen, "backlog", 1)),
    ("content", lambda c: setattr(c.got[0], "payload", b"test")),
    ("content", lambda c: setattr(c.history.sent["p.0"], "outcome", "aborted")),
    ("selection", lambda c: setattr(c.it, "selector", "drop")),
    ("order", lambda c: c.got.reverse()),
    ("deduplication", lambda c: c.got.append(replace(c.got[0], position="1:3"))),
    ("retries", lambda c: c.seen.dead_letters.append(c.got[0])),
    ("retries", lambda c: setattr(c.got[0], "redeliveries", 1)),
    ("refusal", lambda c: c.history.error("p", "NotAllowedError")),
    ("progress", lambda c: c.history.stalls.append("a send hangs")),
    ("discards", lambda c: c.history.discards.update(ttl=1)),
])
def test_a_violation_is_named(rule, change):
    case = Case("Shared" if rule == "retries" else "Exclusive")
    assert case.broken() == []
    change(case)
    assert case.broken() == [rule]


@pytest.mark.parametrize(("count", "broken"), [(0, ["discards"]), (1, []), (2, ["discards"])])
def test_discards_balance(count, broken):
    case = Case()
    case.it.selector, case.seen.waived_until, case.history.discards = "drop", {0: float("inf")}, {"selector": count}
    case.seen.finished.remove(case.got.pop(0).id)
    assert case.broken() == broken


def diagnosed(case, at, topic, subscription, client, reason, state="stopped", is_last=False):
    case.history.diagnoses.append(Diagnosis(at, at, [Finding(topic, subscription, client, reason, state, "")], is_last))
    return case.broken()


@pytest.mark.parametrize(("kind", "at", "client", "reason", "is_named"), [
    ("silent", 20, MISFIT, "awaiting-acks", True),
    ("silent", 31, MISFIT, "awaiting-acks", False),
    ("silent", 20, MISFIT, "no-permits", False),
    ("silent", 20, "", "awaiting-acks", False),
    ("name", 20, MISFIT, "refused-busy", True),
    ("producer_schema", 20, MISFIT, "refused-busy", False),
])
def test_a_misfit_is_named_in_time_with_its_cause(kind, at, client, reason, is_named):
    case = Case()
    case.app.trouble, case.history.trouble.due_at, case.history.trouble.sent_at = Trouble(kind, "go", "Shared", True), 30, {"0": 0}
    assert case.broken() == ["diagnosis"]
    assert diagnosed(case, at, case.app.trouble_topic, MISFIT, client, reason) == ([] if is_named else ["diagnosis"])


def test_a_misfit_is_not_reported_after_its_admission():
    case = Case()
    case.history.trouble.cured_at = 10
    assert diagnosed(case, 9, case.app.trouble_topic, "", MISFIT, "refused-busy") == []
    assert diagnosed(case, 11, case.app.trouble_topic, "", MISFIT, "refused-busy") == ["diagnosis"]


@pytest.mark.parametrize(("settled_at", "at", "broken"), [(1, 10, ["diagnosis"]), (9, 10, []), (20, 10, []), (20, 2, ["diagnosis"])])
def test_only_a_consumer_with_an_old_message_is_blamed(settled_at, at, broken):
    case = Case()
    for name, sent in case.history.sent.items():
        sent.at, case.seen.settled_at[name] = 0.1, settled_at
    assert diagnosed(case, at, case.app.topic, "s", "c", "awaiting-acks", "waiting") == broken


@pytest.mark.parametrize(("reason", "is_last", "broken"), [
    ("refused-busy", False, []), ("refused-busy", True, ["diagnosis"]), ("refused-not-found", False, ["diagnosis"])])
def test_a_healthy_client_is_refused_only_while_it_reconnects(reason, is_last, broken):
    case = Case()
    assert diagnosed(case, 10, case.app.topic, "", "p", reason, is_last=is_last) == broken


def chunked(stored, left, language="java"):
    """p.0 has three chunks. `stored` has their indexes in the order of the topic, and `left` the places of those in the backlog."""
    case = Case("Shared")
    case.app.producers[0].packing, case.app.features, case.it.language = "chunks", [], language
    case.keep([Entry((1, at), "p.0", Chunk("u", index, 3)) for at, index in enumerate(stored)], left)
    return case


@pytest.mark.parametrize("event", ["kill", "cut", "kill_driver", "scalable"])
@pytest.mark.parametrize("left", [[0], [2], [0, 1, 2]])
def test_no_event_excuses_the_chunks_of_a_whole_message(event, left):
    case = chunked([0, 1, 2], left)
    case.app.actions, case.history.sent["p.0"].unanswered = [event], 1
    assert case.broken() == LEFT


@pytest.mark.parametrize(("unanswered", "broken"), [(1, []), (0, LEFT)])
def test_the_chunks_of_an_interrupted_send_may_stay(unanswered, broken):
    case = chunked([0, 1], [0, 1])
    case.history.sent["p.0"].unanswered = unanswered
    assert case.broken() == broken


@pytest.mark.parametrize("other", [Entry((1, 2), "p.1"), Entry((1, 2), ""), Entry((1, 2), "p.1", Chunk("u", 0, 3))])
def test_orphaned_chunks_excuse_no_other_entry(other):
    case = chunked([0, 1], [0, 1])
    case.history.sent["p.0"].unanswered = 1
    case.keep([*case.seen.remains[0].stored, other], [0, 1, 2])
    assert case.broken() == LEFT


@pytest.mark.parametrize("is_segment", [False, True])
def test_orphaned_chunks_excuse_no_entry_that_readers_do_not_get(is_segment):
    case = chunked([0, 1], [0, 1])
    case.history.sent["p.0"].unanswered, part = 1, case.seen.remains[0]
    part.entries = None if is_segment else part.entries
    assert case.broken() == []
    case.seen.backlog = part.size = 3
    assert case.broken() == LEFT


@pytest.mark.parametrize(("events", "left", "broken"),
                         [(["kill"], [3], []), (["kill"], [0, 3], LEFT), (["kill", "deduplication"], [3], LEFT), (["unload"], [3], LEFT)])
def test_a_chunk_that_was_sent_again_may_stay(events, left, broken):
    case = chunked([0, 1, 2, 2], left)
    case.app.features = events
    assert case.broken() == broken


@pytest.mark.parametrize(("after", "left", "broken"), [(1, [1, 2], []), (1, [0, 1], LEFT), (-0.001, [1, 2], LEFT)])
def test_the_rest_of_a_cleared_message_may_stay(after, left, broken):
    case = chunked([0, 1, 2], left)
    case.seen.cleared_at = case.history.sent["p.0"].at + after
    assert case.broken() == broken


@pytest.mark.parametrize(("actions", "left", "broken"), [(["unload"], [1, 2], []), (["unload"], [0, 1, 2], LEFT), ([], [1, 2], LEFT)])
def test_go_may_leave_some_chunks_after_a_reconnect(actions, left, broken):
    case = chunked([0, 1, 2], left, "go")
    case.app.actions = actions
    assert case.broken() == broken


@pytest.mark.parametrize(("language", "letter", "actions", "broken"),
                         [("java", 0, ["unload"], []), ("java", 0, [], LEFT), ("java", 1, ["unload"], LEFT), ("rust", 0, ["unload"], LEFT)])
def test_java_may_leave_the_chunks_of_a_dead_letter_after_a_reconnect(language, letter, actions, broken):
    case = chunked([0, 1, 2], [0, 1], language)
    case.app.actions = actions
    case.seen.failures[f"p.{letter}"] = 2
    case.seen.dead_letters.append(case.got[letter])
    assert case.broken() == broken


@pytest.mark.parametrize(("copied", "redeliveries", "failures", "broken"),
                         [(0, 0, 1, []), (0, 1, 1, LEFT), (0, 0, 0, LEFT), (1, 0, 1, LEFT)])
def test_java_may_leave_chunks_after_two_copies_of_a_failed_message(copied, redeliveries, failures, broken):
    case = chunked([0, 1, 2], [0, 1])
    case.app.actions = ["unload"]
    case.seen.failures[f"p.{copied}"] = failures
    case.got.append(replace(case.got[copied], redeliveries=redeliveries))
    assert case.broken() == broken


@pytest.mark.parametrize(("is_stored", "left", "broken"), [(True, [0], []), (True, [], LEFT), (True, [0, 1], LEFT), (False, [], LEFT)])
def test_exactly_the_unselected_messages_stay(is_stored, left, broken):
    case = Case()
    case.it.selector, case.seen.waived_until = "keep", {0: float("inf")}
    case.seen.finished.remove(case.got.pop(0).id)
    case.keep([Entry((1, 0), "p.0", is_unselected=True)] * is_stored + [Entry((1, 1), "p.1")], left)
    assert case.broken() == broken


@pytest.mark.parametrize(("setting", "actions", "name", "broken"),
                         [(False, ["unload"], "", []), (False, ["unload"], "p.0", LEFT),
                          (True, ["unload"], "", LEFT), (False, [], "", LEFT)])
def test_a_batch_may_stay_only_after_a_reconnect_with_ignored_index_acknowledgments(setting, actions, name, broken):
    case = Case()
    case.app.installation.settings["acknowledgmentAtBatchIndexLevelEnabled"] = setting
    case.app.producers[0].packing, case.app.actions = "batches", actions
    case.keep([Entry((1, 0), name)], [0])
    assert case.broken() == broken


@pytest.mark.parametrize(("aborted", "broken"), [("p.0", []), ("p.1", ["retries"])])
def test_an_abort_makes_no_dead_letter_of_another_message_in_its_batch(aborted, broken):
    case = Case("Shared")
    case.app.producers[0].packing, case.it.language, case.it.success, case.it.failure = "batches", "rust", "transaction", ""
    case.seen.failures[aborted] = 2
    case.seen.dead_letters.append(case.got[0])
    assert case.broken() == broken


def test_a_cursor_gives_the_unacknowledged_entries():
    entries = [Entry((ledger, number), "") for ledger in (7, 12) for number in range(4)]
    cursor = {"markDeletePosition": "7:0", "individuallyDeletedMessages": "[(7:1..7:2],(12:-1..12:1]]"}
    assert [it.position for it in logs.unacknowledged(entries, cursor)] == [(7, 1), (7, 3), (12, 2), (12, 3)]


@pytest.mark.parametrize(("is_numbered", "delay", "broken"), [(True, 100, []), (True, 0, TWICE), (False, 100, TWICE)])
def test_a_replayed_batch_may_be_stored_again_only_around_a_delayed_message(is_numbered, delay, broken):
    case = Case()
    producer = case.app.producers[0]
    producer.packing, producer.is_numbered, case.history.sent["p.1"].delay_millis = "batches", is_numbered, delay
    case.got.append(replace(case.got[2], position="1:3"))
    assert case.broken() == broken
