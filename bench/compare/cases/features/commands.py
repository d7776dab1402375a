"""The commands of `vela` that call a running broker. Each time includes the start of the program."""

import json
from typing import Any

from .operation import Interface, Trial, Turn, expect

operation = Interface("command", on_pulsar=False)


def time_command(t: Trial, *words: str) -> Any:
    with t.timed():
        output = t.execute(t.args.vela, *words, "--json", "--admin-url", t.site.broker.admin)
    return json.loads(output)


@operation(20, turn=Turn.FIRST)
def status(t: Trial) -> None:
    """`vela status` with n partitions"""
    t.new_namespace()
    t.topic(t.n)
    t.await_value(lambda: t.http.get("broker-stats/overview")["totals"]["partitions"] >= t.n, True, "the broker has counted the partitions")
    expect(time_command(t, "status")["totals"]["partitions"] >= t.n, True, "all partitions are counted")


@operation(20, turn=Turn.FIRST)
def why(t: Trial) -> None:
    """`vela why` with n partitions that wait for a consumer"""
    t.new_namespace()
    t.spread(t.n)
    expect(time_command(t, "why")["counts"]["waiting"] >= t.n, True, "all partitions wait")


@operation(10)
def topics_show(t: Trial) -> None:
    """`vela topics show` for n partitions"""
    t.new_namespace()
    expect(time_command(t, "topics", "show", t.spread(t.n))["subscriptions"]["s"]["msgBacklog"], t.n, "the backlog")


@operation(5)
def subscriptions_list(t: Trial) -> None:
    """`vela subscriptions list` with n subscriptions"""
    expect(len(time_command(t, "subscriptions", "list", t.subscribed(t.n))), t.n, "the subscriptions")
