"""Alerts and boards, asked of a real Prometheus that reads a broker under load."""

import json
import os
import re
import tempfile
import unittest
from pathlib import Path

from prometheus import scraping
from pulsar_boards import SIZE, TOPICS, expand, load, rows
from support import DEPLOY, LOOPBACK, VELA, Broker, run, until

MONITORING = DEPLOY / "monitoring"
CLIENT = VELA.with_name("vela-client")
# Rates are those of the last whole minute: VELA_LOAD_SECONDS=65 checks them too.
SECONDS = int(os.environ.get("VELA_LOAD_SECONDS", "2"))
# What Pulsar fills and Vela does not: the caches of a JVM.
ABSENT = re.compile("caffeine_cache_")


def board_queries() -> list[str]:
    """Every query of the board, as Grafana asks it with all jobs and brokers chosen."""
    panels = json.loads((MONITORING / "grafana.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", [])]
    for name, value in (("$__rate_interval", "10s"), ("$job", ".*"), ("$instance", ".*")):
        queries = [query.replace(name, value) for query in queries]
    return queries


class Monitoring(unittest.TestCase):
    def test_the_alerts_say_what_they_should(self) -> None:
        run("promtool", "check", "rules", MONITORING / "alerts.yaml")
        run("promtool", "test", "rules", MONITORING / "alerts-test.yaml")


class UnderLoad(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        place = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        # The network interfaces of virtual machines state no speed.
        speed = ("--load-balancer-override-broker-nic-speed-gbps", "1")
        bucket = cls.enterClassContext(tempfile.TemporaryDirectory())
        broker = Broker(place, VELA, *LOOPBACK, "--shards", "1", *speed, "--storage-url", f"file://{bucket}/backup")
        cls.addClassCleanup(broker.stop)
        cls.ask = staticmethod(cls.enterClassContext(scraping(broker.web)))
        cls.report = load(broker.url, SECONDS)
        # The load generator removes its subscriptions, and their series go with them. This one stays.
        options = f"-s after -p earliest -n {cls.report['verification']['checked']} --hide-content --regex"
        run(CLIENT, "--url", broker.url, "consume", *options.split(), "persistent://public/default/.*")

    def find(self, queries: list[str]) -> None:
        for query in queries:
            until(lambda query=query: self.ask(query), f"a series for {query}")

    def near(self, query: str, expected: float) -> None:
        until(lambda: abs(sum(self.ask(query)) - expected) <= expected * 0.05, f"{query} is {expected}")

    def test_every_query_finds_a_series(self) -> None:
        alerts = re.sub(r"#.*", "", (MONITORING / "alerts.yaml").read_text())
        queries = board_queries() + re.findall(r"\b(?:vela|pulsar)_\w+", alerts)
        self.assertGreater(len(queries), 30)
        # test_cluster_{admin,postgres}.py find those of a cluster, test_transactions_admin.py those of transactions,
        # and test_geo_observed.py those of replicators.
        self.find([query for query in queries if not re.search("vela_cluster_|vela_journal_|_txn_|pulsar_replication_", query)])

    def test_pulsars_boards_fill(self) -> None:
        by_pulsar = [expand(query) for _, _, query, state in rows() if state == "filled"]
        by_vela = [query for query in by_pulsar if not ABSENT.search(query)]
        self.assertGreaterEqual(len(by_vela) / len(by_pulsar), 0.95)
        self.find(by_vela)

    def test_counts_are_the_load_generators(self) -> None:
        messages = self.report["verification"]["checked"]
        self.assertGreater(messages, 0)
        for name in ("pulsar_in_messages_total", "pulsar_out_messages_total"):
            self.near(name, messages)
        for name in ("pulsar_in_bytes_total", "pulsar_out_bytes_total", "pulsar_storage_size"):
            self.near(name, messages * SIZE)
        for name in ("pulsar_topics_count", "pulsar_subscriptions_count"):
            self.near(name, TOPICS)
        # Beside the messages there are other frames and records.
        self.find([f"sum(vela_{name}_sum) > {messages}" for name in ("core_turn_frames", "log_block_records")])
        self.find([f"sum(vela_{name}_bytes_sum) > {messages * SIZE}" for name in ("core_turn", "log_block")])
        self.find(["vela_log_write_duration_seconds_count == vela_log_block_bytes_count"])

    @unittest.skipIf(SECONDS < 65, "needs a whole minute of load")
    def test_rates_are_the_load_generators(self) -> None:
        rate = self.report["work"]["messages_per_second"]
        for name in ("rate_in", "rate_out", "subscription_msg_rate_out", "storage_write_rate", "storage_read_rate"):
            self.near(f"max_over_time(pulsar_{name}[1m])", rate)
        for name in ("throughput_in", "throughput_out", "subscription_msg_throughput_out"):
            self.near(f"max_over_time(pulsar_{name}[1m])", rate * SIZE)
        for name in ("entry_size_le_2_kb", "storage_write_latency_count"):
            self.near(f"max_over_time(pulsar_{name}[1m]) / 60", rate)
