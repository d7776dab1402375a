"""Tests of `scripts/compare peers` that need no peer: plan, records, verdicts, warm-up, settings, table, and the talk with a load."""

import argparse
import array
import contextlib
import io
import json
import os
import pathlib
import sys
import tempfile
import unittest
from unittest import mock

from compare import clients, figures, peer_plan, peer_programs, peer_servers, peers, records, results, warmup
from compare.figures import INVALID, VALID, Run
from compare.load import Result
from compare.processes import Unable

MS = 1_000_000
USAGE = records.Usage(broker_cores=0.02, load_cores=0.5, rss=1 << 20)


def steady(count=3000, every=MS):
    """1,000 messages a second are due. Receipts come one each `every` ns from 2 ms on, deliveries 1 ms behind them."""
    receipts = [number * every + 2 * MS for number in range(count)]
    return records.Records(receipts, [time + MS for time in receipts], [1] * count)


def judge(recorded, usage=USAGE):
    return records.judge(recorded, usage, rate=1000, lead=1, seconds=2)


class Quiet(unittest.TestCase):
    def setUp(self):
        self.enterContext(contextlib.redirect_stderr(io.StringIO()))
        self.directory = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))


class Plan(Quiet):
    def test_each_broker_follows_a_bare_loop_of_its_own(self):
        rows = peer_plan.rows(["vela", "apache-kafka"], ["synced", "unsynced"], 1)
        self.assertEqual([row.name for row in rows], ["1-bare-loop", "1-vela-synced", "1-vela-unsynced",
                                                      "2-bare-loop", "2-apache-kafka-synced", "2-apache-kafka-unsynced"])

    def test_repetitions_have_files_of_their_own(self):
        self.assertEqual(len({row.name for row in peer_plan.rows(peer_plan.BROKERS, ["synced"], 3)}), 6 * len(peer_plan.BROKERS))

    def test_all_loads_get_the_same_shape(self):
        shapes = {tuple(clients.flags(peers.read([]), setup, "URL")[len(setup.flags):]) for setup in peer_plan.SETUPS.values()}
        self.assertEqual(len(shapes), 1)
        for words in ("--linger-ms 0", "--size 128", "--clients 10", "--topics 8"):
            self.assertIn(f"{words} ", " ".join(*shapes) + " ")

    def test_a_workload_has_its_own_shape_and_default_rate(self):
        batched = peers.read(["--workload", "batched"])
        self.assertEqual((peers.read([]).rate, batched.rate, peers.read(["--rate", "7"]).rate), (2000, 20_000, 7))
        for words in ("--linger-ms 10", "--size 1024", "--clients 1", "--topics 8"):
            self.assertIn(f"{words} ", " ".join(clients.flags(batched, peer_plan.SETUPS["vela"], "URL")) + " ")

    def test_wrong_arguments_are_refused(self):
        for words in ("--brokers rabbit", "--brokers vela,vela", "--modes always", "--duration 0", "--rate 0", "--load-cpu 0",
                      "--load-cpu 1-2"):
            with self.subTest(words), self.assertRaises(SystemExit):
                peers.read(words.split())


class Records(unittest.TestCase):
    def test_three_numbers_for_each_message(self):
        read = records.parse("done 2 7", array.array("q", [10, 11, 1, 20, 0, 0]).tobytes())
        self.assertEqual((list(read.receipts), list(read.arrivals), list(read.deliveries), read.strange), ([10, 20], [11, 0], [1, 0], 7))

    def test_what_does_not_fit_is_refused(self):
        for line, data in (("done 2 0", bytes(24)), ("done 1", bytes(24)), ("done one 0", bytes(24)), ("done 1 0", bytes(25))):
            with self.subTest(line), self.assertRaises(Unable):
                records.parse(line, data)

    def test_figures_of_a_steady_run(self):
        result = judge(steady())
        self.assertEqual((result.state, figures.saturation(result.figures, 250)), (VALID, []))
        for name, value in (("achieved", 1000), ("broker_cpu", 20), ("load_cpu", 500), ("publish_p50", 2), ("delivery_p99", 3)):
            self.assertAlmostEqual(result.figures[name], value, msg=name)

    def test_a_stall_counts_for_all_that_were_due_in_it_unless_it_is_in_the_lead(self):
        for first, p99 in ((1500, 80), (500, 2)):
            recorded = steady()
            recorded.receipts[first:first + 100] = [(first + 100) * MS] * 100
            self.assertAlmostEqual(judge(recorded).figures["publish_p99"], p99)

    def test_each_fault_makes_the_run_invalid_even_in_the_lead(self):
        for field, value, reason in (("deliveries", 0, "1 lost"), ("deliveries", 2, "1 doubled"), ("receipts", 0, "1 without a receipt")):
            recorded = steady()
            getattr(recorded, field)[5] = value
            self.assertEqual((judge(recorded).state, judge(recorded).reason), (INVALID, reason))
        self.assertEqual(judge(records.Records([1], [1], [1], strange=2)).reason, "2 altered or of another round")
        self.assertEqual(judge(records.Records([], [], [])).reason, "nothing was sent")

    def test_a_slow_broker_is_saturated_with_the_rate_it_did(self):
        result = judge(steady(750, every=4 * MS), records.Usage(0.95, 0.2, 0))
        self.assertEqual((result.state, result.figures["achieved"], result.figures["publish_p50"]), (VALID, 250, None))
        self.assertEqual(figures.saturation(result.figures, 250), ["broker"])

    def test_a_consumer_that_falls_behind_saturates_too(self):
        result = judge(records.Records(steady().receipts, steady(every=2 * MS).arrivals, [1] * 3000))
        self.assertEqual((result.figures["achieved"], figures.saturation(result.figures, 250)), (500, ["unknown"]))


class WarmUp(Quiet):
    def course(self, broker, load, limit=120, least=0):
        now = [0]

        def window(number):
            now[0] += warmup.LEAD + 10
            return Result(VALID, figures={"broker_cpu": broker[number - 1], "load_cpu": load[number - 1]})

        course = warmup.until_settled(window, ["broker_cpu", "load_cpu"], 10, 0.05, limit, least, clock=lambda: now[0])
        return course.seconds, course.notes()

    def test_broker_and_load_must_both_settle(self):
        self.assertEqual(self.course([50] * 9, [90, 70, 40, 40, 40]), (60, []))
        self.assertEqual(self.course([90, 50, 50, 50], [40] * 9), (48, []))

    def test_a_full_core_does_not_pass_for_settled_before_the_least_time(self):
        self.assertEqual(self.course([100, 100, 100, 80, 60, 60, 60], [40] * 9, least=48), (84, []))

    def test_what_does_not_settle_is_marked(self):
        self.assertEqual(self.course([90, 70, 50, 30], [40] * 9, limit=40), (36, ["JIT not settled"]))
        self.assertEqual(self.course([50, 50, 50, None], [40] * 9, least=60), (48, ["JIT not settled"]))

    def test_a_loss_in_the_warm_up_makes_the_row_invalid(self):
        costs = {"broker_cpu": 50}
        client = mock.Mock(**{"round.side_effect": [Result(INVALID, "1 lost", costs), *[Result(VALID, "", costs)] * 3]})
        args = peers.read(["--settle-least", "0", "--highest-duration", "0"])
        measured, _ = peers.rounds(args, peer_plan.Row("apache-pulsar", True, 1), client, {"warm_ups": []})
        self.assertEqual([(it.state, it.reason) for it in measured], [(INVALID, "warm-up window 1: 1 lost")] * 3)

    def test_each_round_gets_a_highest_rate_and_is_invalid_if_that_lost_a_message(self):
        floods = [Result(VALID, "", {"achieved": 90}), Result(INVALID, "1 lost", {"achieved": 99}), Result(VALID, "", {"achieved": 80})]
        client = mock.Mock(**{"round.side_effect": [*[Result(VALID, "", {"achieved": 5})] * 3, *floods]})
        measured, _ = peers.rounds(peers.read(["--rate", "5"]), peer_plan.Row("vela", True, 1), client, {})
        self.assertEqual([(it.reason, it.figures.get("achieved"), it.figures.get("highest")) for it in measured],
                         [("", 5, 90), ("at the highest rate: 1 lost", None, None), ("", 5, 80)])
        self.assertEqual([call.args[2] for call in client.round.call_args_list], [5] * 3 + [peers.FLOOD_RATE] * 3)


class Settings(unittest.TestCase):
    def test_nats_syncs_only_when_asked_and_listens_on_loopback(self):
        self.assertEqual(peer_servers.nats_settings(pathlib.Path("d"), 7, True),
                         {"listen": "127.0.0.1:7", "jetstream": {"store_dir": "d", "sync_interval": "always"}})
        self.assertEqual(peer_servers.nats_settings(pathlib.Path("d"), 7, False)["jetstream"], {"store_dir": "d"})

    def test_kafka_syncs_only_when_asked_and_listens_on_loopback(self):
        synced, unsynced = (peer_servers.kafka_settings(pathlib.Path("d"), 7, 8, mode) for mode in (True, False))
        self.assertEqual(synced.items() ^ unsynced.items(), {("log.flush.interval.messages", "1")})
        self.assertIn("log.flush.interval.messages", synced)
        self.assertEqual(synced["listeners"], "PLAINTEXT://127.0.0.1:7,CONTROLLER://127.0.0.1:8")

    def test_versions_are_pinned(self):
        self.assertIn(f"<kafka.version>{peer_programs.KAFKA_VERSION}<", (peer_programs.KAFKA_SOURCES / "pom.xml").read_text())
        self.assertEqual(len(peer_programs.go_versions()), 3)


class Table(Quiet):
    def test_it_is_whole_after_each_row(self):
        kept = results.Results(argparse.Namespace(output=self.directory, saturation_p99=250), {}, peers.COLUMNS[:3], planned=6)
        for variant, group, cost, done in (("bare-loop", 1, 10, 1000), ("a", 1, 20, 1000), ("bare-loop", 2, 20, 1000), ("b", 2, 60, 400)):
            numbers = {"offered": 1000, "achieved": done, "broker_cpu": cost, "broker_share": 0.95}
            kept.add(Run(variant, 1000, group, VALID, figures=numbers, notes=["JIT not settled"] * (variant == "b")))
        kept.add(Run("c", 1000, 2, INVALID, "1 lost", figures={"broker_cpu": 1}))
        self.assertEqual((self.directory / "table.md").read_text().splitlines()[2:], [
            "| bare-loop | 1,000 | 15.0 [10.0 - 20.0] | 1.00 | no |  |",
            "| a | 1,000 | 20.0 | 2.00 | no |  |",
            "| b | 400 | 60.0 | 3.00 | broker | JIT not settled |",
            "| c | - | - | - | - | invalid |",
            "", "Not counted:", "- c at 1,000/s, repetition 2: invalid: 1 lost", "", "1 of 6 runs are missing."])
        saved = json.loads((self.directory / "results.json").read_text())
        self.assertEqual((saved["complete"], saved["valid"], len(saved["runs"]), kept.exit_code()), (False, False, 5, 3))


PRETENDED_LOAD = """
import array, sys
print("ready", flush=True)
for line in sys.stdin:
    if line != "1000 2000 1000\\n":
        sys.exit("the broker is gone")
    open(sys.argv[-1], "wb").write(array.array("q", [1_500_000_000, 1_600_000_000, 1]))
    print("begin\\nend\\ndone 1 0", flush=True)
"""


class Talk(Quiet):
    def test_a_load_stays_for_its_rounds_and_its_last_words_are_told(self):
        cpu = str(min(os.sched_getaffinity(0)))
        client = clients.Client([sys.executable, "-c", PRETENDED_LOAD], self.directory / "load", cpu, os.getpid())
        self.addCleanup(client.stop)
        for _ in range(2):
            result = client.round(1, 2, 1000)
            self.assertEqual((result.state, result.figures["achieved"]), (VALID, 0.5))
            self.assertGreater(result.figures["rss"], 1 << 20)
        with self.assertRaisesRegex(Unable, "ended before 'begin':\nthe broker is gone"):
            client.round(1, 3, 1000)
