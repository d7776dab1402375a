"""The queries of public Grafana boards for Apache Pulsar, and which of them Pulsar itself fills.

    pulsar_boards.py pulsar://HOST:PORT http://HOST:PORT

puts a fresh Pulsar under the tests' load and records that anew. It needs the variables and tools of check-deploy."""

import json
import sys
from pathlib import Path
from string import Template
from typing import Any

from prometheus import scraping
from support import BENCH, ROOT, run

QUERIES: Path = ROOT / "tests/data/grafana-queries.tsv"
TOPICS = 2
SIZE = 1500
#: What a person has chosen at the top of the boards.
CHOSEN = {"cluster": "standalone", "namespace": "public/default"}
CHOSEN |= dict.fromkeys(("instance", "topic", "cache", "coordinator_id"), ".*")


def rows() -> list[list[str]]:
    """Board, panel, query, and "filled" or "empty"."""
    return [line.split("\t") for line in QUERIES.read_text().splitlines() if not line.startswith("#")]


def expand(query: str) -> str:
    """A query as Grafana sends it."""
    return Template(query).substitute(CHOSEN)


def load(url: str, seconds: int) -> dict[str, Any]:
    """Publishes and consumes at a steady rate, and gives the load generator's report."""
    options = f"--topics {TOPICS} --size {SIZE} --duration {seconds} --warmup 0 --rate 100 --tick-us 5000 --consume"
    return json.loads(run(BENCH, "publish", "--url", url, "--json", *options.split()).splitlines()[-1])


def record(url: str, web: str) -> None:
    """Some of Pulsar's series appear only after its first minute."""
    lines = [line for line in QUERIES.read_text().splitlines() if line.startswith("#")]
    with scraping(web) as ask:
        load(url, 80)
        for board, panel, query, _ in rows():
            found = ask(f"last_over_time(({expand(query)})[10s:1s])")
            lines.append("\t".join((board, panel, query, "filled" if found else "empty")))
    QUERIES.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    record(*sys.argv[1:])
