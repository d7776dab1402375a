"""Vela and Apache Pulsar, each with one broker and three copies of which two must be on disk before a receipt."""

import argparse
import os
import statistics
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from harness.broker import Broker
from harness.cluster import ClusterBroker
from harness.polling import eventually
from harness.postgres import USER, Postgres

from .case import Parser
from .processes import Server, cpu_list, require
from .servers import BROKER_CPU, DELAY_SECONDS, LOAD_CPU, call, new_cluster, new_folder, new_minio, on_cpus, pulsar_server, topics
from .usage import Groups

BARE_TABLE = 'create table bare (name text collate "C" primary key, data bytea, tries int default 0)'
#: The statement of the journal, with 300 bytes under a rising name.
BARE_INSERT = """\\set number :number + 1
insert into bare values (:number, repeat('x', 300)::bytea) on conflict (name) do update set tries = bare.tries + 1 returning tries = 0;
"""


def parser(name: str, method: str | None) -> Parser:
    made = Parser(name, method)
    made.programs()
    made.vela_arguments()
    made.bucket_dir()
    made.add_argument("--server-cpus", type=cpu_list, default=f"{BROKER_CPU},{LOAD_CPU}", metavar="LIST",
                      help=f"the CPUs that all servers share; the load has CPU {LOAD_CPU}")
    made.add_argument("--database-setting", nargs=2, action="append", default=[], metavar=("NAME", "VALUE"), help="for postgresql.conf")
    return made


@dataclass(frozen=True)
class Vela:
    broker: ClusterBroker
    database: Postgres
    groups: Groups

    def is_in_database(self) -> bool:
        """A broker that has just started may not have the metric yet."""
        return self.broker.metric("vela_journal_store_in_use") == 1

    def switches(self) -> float:
        return self.broker.figure("vela_journal_store_switches_total")

    def await_database(self) -> None:
        eventually(self.is_in_database, "the journal is in the database", 120, pause=0.1)

    def bare_insert_ms(self) -> tuple[float, float]:
        """The p50 and the p99 of one prepared insert after the other, by pgbench for a second."""
        folder = self.database.folder
        (folder / "bare.sql").write_text(BARE_INSERT)
        self.database.sql("drop table if exists bare", BARE_TABLE)
        self.database.run("pgbench", "--no-vacuum", "--protocol=prepared", "--time=1", f"--define=number={10**15}", "--log",
                          f"--log-prefix={folder}/bare-log", f"--file={folder}/bare.sql", f"--port={self.database.primary.port}", USER)
        (log,) = folder.glob("bare-log*")
        microseconds = [int(line.split()[2]) for line in log.read_text().splitlines()]
        log.unlink()
        return statistics.median(microseconds) / 1000, statistics.quantiles(microseconds, n=100)[-1] / 1000


@contextmanager
def new_database(parent: Path, cpus: Iterable[int], settings: Mapping[str, str] | None = None) -> Iterator[Postgres]:
    """A primary and two standbys."""
    with new_folder(parent) as folder:
        folder.chmod(0o755)  # PostgreSQL may run as another user.
        with Postgres(folder / "postgres", cpus=cpus, settings=settings) as database:
            database.recycle_log()
            os.sync()  # Otherwise its new files are written out during a run.
            yield database


@contextmanager
def vela(args: argparse.Namespace, parent: Path, *flags: str) -> Iterator[Vela]:
    """The database keeps its files below `parent`. The journal is in it when the block begins."""
    with ExitStack() as stack:
        with on_cpus(*args.server_cpus):
            database = stack.enter_context(new_database(parent, args.server_cpus, dict(args.database_setting)))
            minio = stack.enter_context(new_minio(args.bucket_dir))
            flags = (*flags, *args.vela_arguments)
            cluster = stack.enter_context(new_cluster(args.vela, minio, *flags, proxies=True, database=database))
            broker = cluster.start(1).brokers[0]
        broker.proxy.delay = DELAY_SECONDS
        started = Vela(broker, database, {"the broker": lambda: [broker.child.pid], "PostgreSQL": database.pids,
                                          "MinIO": lambda: [minio.process.pid]})
        started.await_database()
        yield started


@contextmanager
def pulsar(args: argparse.Namespace, parent: Path) -> Iterator[Server]:
    with pulsar_server("--replicated", *args.peer_arguments, parent=parent, cpus=args.server_cpus) as server:
        yield server


def require_three_copies(server: Server) -> None:
    """Asks Pulsar how the ledger of a topic is really written."""
    broker = Broker(server.url, server.web_url)
    topic = next(name for name in topics(broker) if "vela-bench" in name)
    ledger = call(broker, "GET", f"{topic}/internalStats?metadata=true")["ledgers"][-1]["metadata"]
    require(all(each in ledger for each in ("ensembleSize=3", "writeQuorumSize=3", "ackQuorumSize=2")), f"Pulsar writes {ledger}")
