"""Tests of what the cases of scripts/compare share, and of the commands that call them."""

import argparse
import http.client
import importlib
import os
import subprocess
import sys
from contextlib import closing

import pytest

from certificates import Authority
from compare import usage
from compare.case import Case
from compare.cases import CASES
from compare.control_group import GROUPS, own_group
from compare.generator import Generator
from compare.options import ROOT
from compare.pipeline import Refused, ack, require_accepted
from compare.processes import Unable, require
from compare.waiting_store import WaitingStore
from rawpulsar.frames import command_frame


class TwoRows(Case):
    def broken(self):
        require(False, "a | b")

    def compared(self):
        for ours, theirs in ((1, 4), (90, 5), (2, 3)):
            self.medians.add("ours", {"ms": ours})
            self.medians.add("theirs", {"ms": theirs})
        self.ratio_row("ms", "ours", "theirs", self.args.most)
        self.ratio_row("ms", "ours", "left out", 0)


@pytest.mark.parametrize("name", CASES)
def test_a_case_prints_its_method_as_help(name, capsys):
    case = importlib.import_module(f"compare.cases.{name.replace('-', '_')}")
    with pytest.raises(SystemExit, match="0"):
        case.main(["--help"])
    assert case.__doc__.strip() in capsys.readouterr().out


def test_the_overload_script_runs_its_case():
    words = subprocess.check_output([sys.executable, ROOT / "scripts/overload", "--help"], text=True).partition("\noptions:")[2]
    assert {"--seconds", "--rounds", "--broker", "--samples"} <= set(words.replace(",", " ").split())


@pytest.mark.parametrize(("most", "code"), [(0.5, 0), (0.49, 1)])
def test_a_target_is_judged_by_medians(most, code, capsys):
    assert TwoRows(argparse.Namespace(rows=["compared"], most=most)).run() == code
    assert "| ms | 2.00 [1.00 - 90.00] | 4.00 [3.00 - 5.00] |" in capsys.readouterr().out


def test_a_failed_measurement_fails_the_case_and_the_next_one_runs(capsys):
    assert TwoRows(argparse.Namespace(rows=["broken", "compared"], most=1)).run() == 1
    failed, compared = capsys.readouterr().out.splitlines()[-2:]
    assert failed.endswith("| failed: a \\| b | **no** |") and compared.endswith("| yes |")


def test_an_invalid_load_is_an_error_unless_it_is_allowed(tmp_path):
    (tmp_path / "load").write_text("""echo "{\\"faults\\": [\\"$2\\"]}"; exit 3""")
    with Generator("sh", str(tmp_path / "load"), tick_us=5) as load:
        assert load.report(allows_invalid=True) == {"faults": ["--tick-us=5"]}
        with pytest.raises(Unable, match="ended with 3.*tick"):
            load.report()


def test_cpu_time_includes_children_that_have_ended():
    before = usage.cpu_with_ended_children(os.getpid())
    with subprocess.Popen([sys.executable, "-c", "import time\nwhile time.process_time() < 0.2: pass"]) as child:
        child.wait()
    assert usage.total(usage.cpu_with_ended_children, [os.getpid(), child.pid]) - before >= 0.17


def test_a_control_group_is_looked_for_where_this_program_runs():
    assert own_group("5:cpu:/x\n4:memory,hugetlb:/a/b\n0::/c\n")[:2] == (GROUPS / "memory/a/b", "memory.limit_in_bytes")
    assert own_group("0::/c\n")[:2] == (GROUPS / "c", "memory.max")
    assert own_group("5:cpu:/x\n") is None


def test_an_ack_made_of_bytes_names_the_consumer_and_the_message():
    at = {"ledgerId": 1 << 40, "entryId": 300}
    message = command_frame("MESSAGE", consumer_id=999, message_id=at, redelivery_count=1)[4:]
    assert ack(message) == command_frame("ACK", consumer_id=999, ack_type="Individual", message_id=[at])


@pytest.mark.parametrize("answer", ["ERROR", "NEW_TXN_RESPONSE", "LOOKUP_RESPONSE"])
def test_an_error_in_an_answer_is_a_refusal(answer):
    with pytest.raises(Refused, match="ServiceNotReady: the memory is full"):
        require_accepted([command_frame(answer, request_id=1, error="ServiceNotReady", message="the memory is full")[4:]])


def test_the_waiting_store_keeps_conditions_ranges_and_deletions(tmp_path):
    authority = Authority(tmp_path)
    with (WaitingStore(authority.issue("store")) as store,
          closing(http.client.HTTPSConnection("127.0.0.1", store.port, context=authority.context())) as connection):

        def ask(method, path, body=None, headers=()):
            connection.request(method, f"/waiting{path}", body, dict(headers))
            answer = connection.getresponse()
            return answer.status, answer.read()

        assert [ask("PUT", "/a/b", body, {"If-None-Match": "*"})[0] for body in (b"first", b"other")] == [200, 412]
        assert ask("GET", "/a/b", headers={"Range": "bytes=1-2"}) == (206, b"ir")
        assert b"<Key>a/b</Key>" in ask("GET", "?prefix=a/")[1] and b"<Key>" not in ask("GET", "?start-after=a/b")[1]
        ask("POST", "?delete", b"<Delete><Object><Key>a/b</Key></Object></Delete>")
        assert ask("GET", "/a/b")[0] == 404
