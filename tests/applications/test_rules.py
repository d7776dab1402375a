"""Each rule notices a history that breaks it."""

from dataclasses import replace

import pytest

from . import rules
from .history import Delivery, History, Sent
from .model import Application, Installation, Producer, Subscription

TWICE = ["deduplication"]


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


@pytest.mark.parametrize(("redeliveries", "failures", "broken"), [(0, 1, []), (1, 1, ["delivery"]), (0, 0, ["delivery"])])
def test_chunks_may_stay_only_after_two_copies_of_a_failed_message(redeliveries, failures, broken):
    case = Case("Shared")
    case.app.producers[0].packing, case.seen.backlog, case.seen.failures["p.0"] = "chunks", 2, failures
    case.got.append(replace(case.got[0], redeliveries=redeliveries))
    assert case.broken() == broken


@pytest.mark.parametrize(("setting", "actions", "broken"),
                         [(False, ["unload"], []), (True, ["unload"], ["delivery"]), (False, [], ["delivery"])])
def test_a_batch_may_stay_only_after_a_reconnect_with_ignored_index_acknowledgments(setting, actions, broken):
    case = Case()
    case.app.installation.settings["acknowledgmentAtBatchIndexLevelEnabled"] = setting
    case.app.producers[0].packing, case.app.actions, case.seen.backlog = "batches", actions, 1
    assert case.broken() == broken


@pytest.mark.parametrize(("is_numbered", "delay", "broken"), [(True, 100, []), (True, 0, TWICE), (False, 100, TWICE)])
def test_a_replayed_batch_may_be_stored_again_only_around_a_delayed_message(is_numbered, delay, broken):
    case = Case()
    producer = case.app.producers[0]
    producer.packing, producer.is_numbered, case.history.sent["p.1"].delay_millis = "batches", is_numbered, delay
    case.got.append(replace(case.got[2], position="1:3"))
    assert case.broken() == broken
