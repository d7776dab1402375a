"""The routes of the web UI."""

import base64
import json
from collections.abc import Callable
from typing import Any

from transacting import HOUR_MS

from .messages import now_ms, numbers
from .operation import Interface, Trial, Turn, expect

operation = Interface("web-ui", on_pulsar=False)


def time_overview(t: Trial, path: str, count: Callable[[Any], object]) -> None:
    """An overview shows new topics a moment later. `count` must then find n in it."""
    t.await_value(lambda: count(t.http.get(path)), t.n, "the overview")
    expect(count(json.loads(t.timed_calls(path))), t.n, "the overview")


@operation(20, turn=Turn.FIRST)
def overview(t: Trial) -> None:
    """ten overviews of a broker with n partitions"""
    t.new_namespace()
    topic = t.topic(t.n)
    time_overview(t, "broker-stats/overview", lambda page: sum(row["partitions"] for row in page["rows"] if row["name"] == topic))


@operation(10)
def partitioned_overview(t: Trial) -> None:
    """ten overviews of a topic with n partitions"""
    t.new_namespace()
    time_overview(t, f"{t.spread(t.n)}/partitioned-overview", lambda page: page["matching"])


@operation(4)
def subscriptions_overview(t: Trial) -> None:
    """ten overviews of a topic with n subscriptions"""
    time_overview(t, f"{t.subscribed(t.n)}/subscriptions-overview", lambda page: len(page["rows"]))


@operation(10)
def policy_levels(t: Trial) -> None:
    """n times the policies of a topic at all levels"""
    path = f"{t.topic()}/policyLevels"
    with t.timed():
        answers = [t.http.ask("GET", path) for _ in range(t.n)]
    expect(json.loads(answers[-1])["deduplicationEnabled"]["broker"], False, "the broker's level")


def time_search(t: Trial, path: str, wanted: int, **query: object) -> None:
    """Follows the pages to the end."""
    found: list[dict[str, Any]] = []
    with t.timed():
        while query.get("next", True):
            page = t.http.json("POST", f"{path}/searchMessages", query)
            found += page["messages"]
            query["next"] = page["next"]
    expect(numbers(base64.b64decode(each["payload"]) for each in found), [wanted], "the messages")


@operation(2000)
def search_key(t: Trial) -> None:
    """one key in n messages, newest first"""
    wanted = int(t.draw.random() * t.n)
    time_search(t, t.filled(t.messages.singles(t.n, lambda n: {"partition_key": str(n)})), wanted, key=str(wanted), order="newest")


@operation(2000)
def search_backlog(t: Trial) -> None:
    """one text in a backlog of n messages, oldest first"""
    wanted = int(t.draw.random() * t.n)
    time_search(t, f"{t.filled()}/subscription/s", wanted, text=t.messages.payload(wanted)[-12:].decode(), order="oldest")


@operation(5000)
def search_compressed(t: Trial) -> None:
    """one text in n messages in compressed batches"""
    wanted = int(t.draw.random() * t.n)
    time_search(t, t.filled(t.messages.batches(t.n, is_compressed=True)), wanted, text=t.messages.payload(wanted)[-12:].decode())


@operation(1000)
def scheduled(t: Trial) -> None:
    """ten counts of n delayed messages"""
    topic = t.filled(t.messages.singles(t.n, lambda _: {"deliver_at_time": now_ms() + t.draw.randint(HOUR_MS, 48 * HOUR_MS)}))
    found = json.loads(t.timed_calls(f"{topic}/subscription/s/scheduled"))
    expect(sum(each["entries"] for each in found["due"]), t.n, "the delayed entries")
