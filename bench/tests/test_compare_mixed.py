"""Tests of what `scripts/overload mixed` draws, reads and judges."""

import os
import re
import subprocess
import sys
from dataclasses import fields
from types import SimpleNamespace

import pytest

from checks.healthy.clients import NAMESPACE
from checks.healthy.process import Wait
from checks.link import IDS, Commands, Link, acknowledgment
from checks.mixed import rules
from checks.mixed.draw import FEATURES, LARGEST_MESSAGE, SIZES, Application, draw
from checks.mixed.offenders import Offender
from checks.mixed.rules import Life, Sample, Use
from compare.case import MIB
from compare.options import ROOT
from rawpulsar.frames import base_command, command_frame, frame

DRAWS = [draw(seed) for seed in range(500)]
APPLICATIONS = [each for it in DRAWS for each in it.applications]


def sample(refusals=0, cache=0, deliveries=0, topics=0, turn=0.001, work=100, full=0, use=None):
    return Sample(f"""# HELP vela_memory_used_bytes Memory
vela_memory_refusals_total{{kind="topics"}} {refusals}
vela_memory_refusals_total{{kind="web"}} 0
vela_buffer_memory_bytes{{holder="cache"}} {cache * MIB}
vela_memory_used_bytes{{kind="deliveries"}} {deliveries * MIB}
vela_memory_used_bytes{{kind="topics"}} {topics * MIB}
vela_core_longest_turn_cpu_seconds{{core="0"}} 0.015
vela_core_longest_turn_cpu_seconds{{core="1"}} {turn}
vela_core_largest_turn_work{{core="0"}} {work}
vela_shard_disk_full{{shard="0"}} {full}
""", "now", use or Use())


def clients(*waits, failures=()):
    return SimpleNamespace(longest=max(waits, default=None), waits=waits, failures=failures, refusals=0)


def test_a_seed_draws_the_same_in_another_process():
    shown = subprocess.check_output([sys.executable, ROOT / "scripts/overload", "mixed", "--show", "--first=0", "--count=20"],
                                    env={**os.environ, "PYTHONHASHSEED": "7"}, text=True)
    assert shown == "".join(f"{it}\n" for it in DRAWS[:20])


def test_each_seed_has_half_of_the_features_and_several_large_sizes():
    for it in DRAWS:
        assert len(it.features & set(FEATURES)) * 2 == len(FEATURES)
        assert len({each.name for each in it.applications} & set(SIZES)) >= 3
        assert "tls" in it.features or not any(each.tls for each in it.applications)


def test_a_hundred_seeds_vary_every_dimension():
    assert len({(it.limit_mib, it.brokers, it.cores) for it in DRAWS[:100]}) == 8
    for field in fields(Application):
        assert len({getattr(each, field.name) for it in DRAWS[:100] for each in it.applications}) > 1, field.name


def test_the_seeds_of_the_full_tier_have_every_offender():
    seeds = re.search(r"overload mixed --seed ([\d ]+)", (ROOT / "tests/runner/plan.py").read_text())[1].split()
    assert {type(each) for seed in seeds for each in draw(int(seed)).offenders} == set(Offender.__subclasses__())


def test_healthy_clients_and_offenders_share_a_tenant_but_no_namespace_with_an_application():
    for it in DRAWS:
        neighbours = {each.name for each in it.applications if each.tenant == it.shared_tenant}
        assert neighbours and neighbours.isdisjoint([NAMESPACE, *(each.name for each in it.offenders)])


def test_no_application_waits_for_what_its_own_policies_forbid():
    for it in APPLICATIONS:
        assert it.entries > 0 and 0 < it.size <= LARGEST_MESSAGE
        assert not it.holding_quota or (it.subscriptions and not it.absent and not it.delay_seconds)
        assert not (it.subscriptions and (it.ttl_seconds or it.evicting_quota))
        assert not (it.readers and it.retention_mib)


def test_a_history_that_is_not_trimmed_breaks_the_rule_of_the_disk():
    histories = [it for it in APPLICATIONS if it.retention_mib]
    assert all(it.published_bytes / it.width > rules.kept_bytes(it) for it in histories)
    assert any(it.idle_readers and not it.subscriptions and not it.absent for it in histories)


@pytest.mark.parametrize("step", [1, 2, 7, 13, 113, 1000])
def test_a_command_counts_with_the_last_byte_of_its_frame(step):
    stream, commands = frame(b"first", bytes(100)) + frame(b"second") + frame(b"third", bytes(50))[:-1], Commands()
    assert [each for at in range(0, len(stream), step) for each in commands.feed(stream[at : at + step])] == [b"first", b"second"]
    assert commands.feed(b"\0") == [b"third"]


def test_a_receipt_and_its_message_have_the_same_position():
    position = {"ledgerId": 10, "entryId": 70_000}
    receipt = IDS.match(base_command("SEND_RECEIPT", {"producer_id": 300, "sequence_id": 0, "message_id": position}))
    message = IDS.match(base_command("MESSAGE", {"consumer_id": 300, "message_id": {**position, "partition": 3}}))
    assert receipt.groups() == message.groups()
    assert acknowledgment(message[1], [message[2]]) == command_frame("ACK", consumer_id=300, ack_type="Individual", message_id=[position])


def test_memory_fails_above_the_limit_and_after_a_kill_below_it():
    lives = Life("check", 128, 0), Life("check", 129), Life("check", 60, -9), Life("check", 60, 1)
    assert [rules.memory([Life("broker", 50), life], 128).holds for life in lives] == [True, False, False, True]
    assert [life.has_failed for life in lives] == [False, False, False, True]


def test_the_disk_fails_beyond_a_bound_and_if_it_was_ever_full():
    assert rules.disk({"topic": (5, 5)}, [sample()]).holds
    assert rules.disk({"topic": (6, 5), "files": (1, 5)}, [sample()]).holds is False
    assert rules.disk({"topic": (5, 5)}, [sample(full=1), sample()]).holds is False


def test_the_rules_of_time_follow_the_scale():
    assert [rules.healthy([clients(Wait(1.1, 0, "a client", "a receipt"))], [], scale).holds for scale in (1, 2)] == [False, True]
    assert [rules.turns([sample(turn=0.21), sample()], scale).holds for scale in (1, 2)] == [False, True]
    assert rules.turns([sample(turn=0.05)], 1).holds
    assert not rules.turns([sample(work=rules.TURN_WORK + 1), sample()], 25).holds


def test_a_healthy_client_that_is_refused_fails_at_any_scale():
    assert rules.healthy([clients(failures=["refused"])], [], 100).holds is False
    assert rules.healthy([clients()], [], 100) == rules.NOT_REACHED


def test_the_verdict_names_the_longest_wait_and_its_stage():
    waits = Wait(0.5, 1, "a producer", "a receipt"), Wait(3, 5, "a worker", "a job")
    verdict = rules.healthy([clients(each) for each in waits], [(0, "the start"), (4, "the load"), (6, "the trimming")], 1)
    assert verdict.evidence == "at the load: a worker waited 3.00 s for a job; 1 of 2 waits took over 1 s"


@pytest.mark.parametrize(("held", "holds"), [
    ({"cache": 8}, True), ({"cache": 20}, False), ({"cache": 10, "topics": 10}, False),
    ({"deliveries": 40}, True), ({"deliveries": 40, "use": Use(scheduled_bytes=50 * MIB)}, False),
    ({"deliveries": 40, "use": Use(scheduled_bytes=50 * MIB, selectors=4000)}, True),
    ({"deliveries": 40, "use": Use(scheduled_bytes=50 * MIB, selectors=1000)}, False),
    ({"topics": 30, "use": Use(topics=8000, subscriptions=8000)}, True), ({"topics": 30}, False),
])
def test_a_refusal_is_right_only_without_dispensable_memory(held, holds):
    assert rules.refusals([[sample(0, **held), sample(5, **held)]], 5, 128).holds is holds


def test_a_link_counts_only_the_consumers_that_were_accepted():
    link = Link()
    link.data_received(command_frame("CONNECTED", server_version="any") + command_frame("SUCCESS", request_id=0)
                       + command_frame("ERROR", request_id=1, error="ServiceNotReady", message="short of memory")
                       + command_frame("PRODUCER_SUCCESS", request_id=2, producer_name="p") + command_frame("SUCCESS", request_id=3))
    assert link.consumers == 2


def test_memory_that_is_held_only_before_or_after_a_refusal_does_not_count():
    assert rules.refusals([[sample(0, cache=40), sample(5), sample(5, cache=40), sample(5, cache=40)]], 0, 128).holds


def test_clients_that_give_up_without_a_counted_refusal_fail():
    assert rules.refusals([[sample(), sample()]], 1, 128).holds is False


def test_a_missing_metric_is_an_error():
    with pytest.raises(KeyError):
        rules.turns([Sample("", "now", Use())], 1)
