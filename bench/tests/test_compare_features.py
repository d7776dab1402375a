"""Tests of what `scripts/compare features` draws and judges, and a short run of it."""

import os
import random
import subprocess
import sys

import pytest

from compare.cases.features import OPERATIONS, selected
from compare.cases.features.messages import Messages, numbers
from compare.cases.features.report import Cost, Pair, site_table, verdicts
from compare.options import ROOT
from compare.processes import Unable

VELA = os.environ.get("VELA_BIN", "")


def pair(usual, large, cpu_share=1):
    return Pair(100, Cost(usual, usual * cpu_share, 0), Cost(large, large * cpu_share, 0))


def judged(results):
    return {what: (measured, met) for what, _, measured, met in verdicts(results)}


def test_operations_have_different_names_and_say_what_they_time():
    assert len({each.name for each in OPERATIONS}) == len(OPERATIONS)
    assert all(each.text for each in OPERATIONS)


def test_patterns_select_operations_and_restarts_come_last():
    names = [each.name for each in selected(["admin/partitioned-stats", "command/status", "stats*restart"])]
    assert names == ["command/status", "admin/partitioned-stats", "admin/partitioned-stats-after-restart"]
    with pytest.raises(Unable, match="no operation matches 'stast'"):
        selected(["admin/", "stast"])


def test_the_seed_decides_sizes_and_shapes():
    (operation,) = selected(["protocol/publish-unbatched"])
    sizes = [operation.usual_size(seed, 1) for seed in (1, 1, 2)]
    payloads = [Messages(random.Random(seed)).payload(7) for seed in (1, 1, 2)]
    assert sizes[0] == sizes[1] != sizes[2] and payloads[0] == payloads[1] != payloads[2]
    assert numbers(payloads) == [7] * 3


def test_growth_is_judged_above_the_noise():
    found = judged({"single": {"linear": pair(10, 140), "tiny": pair(0.1, 20), "steep": pair(10, 200, cpu_share=0.1)}})
    assert found == {"single: costs that grow faster than the size": ("1: steep (time 20 x)", False)}


def test_an_operation_is_slower_at_either_size_but_not_by_noise():
    ours = {"close": pair(105, 1050), "tiny": pair(1, 2), "slow": pair(10, 300), "own": pair(1, 1)}
    results = {"single": ours, "pulsar": {"close": pair(100, 1000), "tiny": pair(0.5, 1), "slow": pair(20, 100)}}
    assert judged(results)["single: slower than pulsar"] == ("1: slow (3.0 x)", False)
    assert "| slow | 100 / 1,000 | 10.0 / 300 | 10.0 / 300 | 0 / 0 | 0.50 / 3.00 | 0.50 / 3.00 |" in site_table(results, "single")


@pytest.mark.parametrize(("peer", "met"), [("pulsar", [None, None]), ("pulsar-replicated", [True, False])])
def test_a_cluster_has_targets_only_against_three_bookies(peer, met):
    found = judged({"cluster": {"a": pair(3, 30)}, peer: {"a": pair(10, 100)}})
    assert [found[f"cluster: median {title} against {peer}"] for title in ("time", "CPU time")] == [
        ("0.30 x of 1 operations", each) for each in met]


@pytest.mark.skipif(not os.access(VELA, os.X_OK), reason="VELA_BIN names no broker")
def test_an_operation_of_each_interface_runs_on_one_broker():
    names = ["protocol/consume-key-shared", "websocket/read", "rest/produce-one-by-one", "admin/peek", "web-ui/search-key",
             "command/subscriptions-list", "client/read-until-end"]
    done = subprocess.run([sys.executable, ROOT / "scripts/compare", "features", "--vela", VELA, "--sites=single", "--scale=0.01",
                           "--runs=1", "--only", *names], capture_output=True, text=True, check=False)
    # The exit code also depends on the times, which mean nothing here.
    assert all(f"| {name} |" in done.stdout for name in names) and "failed" not in done.stdout, done.stdout + done.stderr
