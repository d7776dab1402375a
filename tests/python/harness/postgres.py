"""A real PostgreSQL on loopback: a primary, and standbys of which any one must confirm a commit."""

import ctypes
import functools
import hashlib
import hmac
import os
import secrets
import shutil
import signal
import subprocess
from base64 import b64encode
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from harness.children import START_LIMIT_SECONDS, spawn
from harness.polling import eventually
from harness.ports import HOST, free_port
from harness.programs import program

#: The user owns the database of the same name. As in a managed service, it is no superuser.
USER, PASSWORD = "vela", "password-of-the-journal"
#: Without this flag, brokers keep their journals out of a database that has no synchronous standby.
DECLARED_REPLICATED = "--journal-database-storage-replicated=true"
NOBODY = 65534
SETTINGS = {
    "listen_addresses": HOST, "unix_socket_directories": "", "wal_keep_size": "256MB", "wal_retrieve_retry_interval": "100ms",
    "dynamic_shared_memory_type": "mmap",  # In the data directory, so that a killed server leaves nothing in /dev/shm.
}


@functools.cache
def _unprivileged() -> list[str]:
    """The start of a command. PostgreSQL does not run as root, so root runs it as `nobody`, who may then pass through root's
    directories to the programs and the data. Where that capability is missing, as in Docker, they must be open to all."""
    if os.geteuid() != 0:
        return []
    nobody = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups", "--pdeathsig=keep"]
    passing = [*nobody, "--securebits=+no_setuid_fixup", "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
    return passing if subprocess.run([*passing, "true"], capture_output=True, check=False).returncode == 0 else nobody


def _hand_over(path: Path, mode: int) -> Path:
    path.chmod(mode)
    if _unprivileged():
        os.chown(path, NOBODY, NOBODY)
    return path


def _verifier(iterations: int) -> str:
    """`PASSWORD` as the server stores it (RFC 5803). PostgreSQL 15 has no setting for the iterations."""
    salt = secrets.token_bytes(16)
    salted = hashlib.pbkdf2_hmac("sha256", PASSWORD.encode(), salt, iterations)
    client, server = (hmac.digest(salted, name, "sha256") for name in (b"Client Key", b"Server Key"))
    parts = (b64encode(each).decode() for each in (salt, hashlib.sha256(client).digest(), server))
    return "SCRAM-SHA-256${}:{}${}:{}".format(iterations, *parts)


def _stat(pid: int) -> list[str]:
    """The fields of /proc/PID/stat from the state on. A process that is gone has none."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except (FileNotFoundError, ProcessLookupError):
        return []


class Server:
    """One server with all its processes. After `kill`, `start` brings it back with its data and in its role."""

    def __init__(self, group: "Postgres", name: str) -> None:
        self.group, self.name, self.port = group, name, free_port()
        self.data, self.log_path = group.folder / name, group.folder / f"{name}.log"
        self.url = f"postgres://{USER}:{PASSWORD}@{HOST}:{self.port}/{USER}"
        self.process: subprocess.Popen[bytes] | None = None

    def __repr__(self) -> str:
        return f"{self.name} ({HOST}:{self.port})"

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def start(self) -> None:
        self.kill()  # One that was killed from outside has left its lock file.
        with open(self.log_path, "ab") as log:
            self.process = self.group.spawn("postgres", "-D", self.data, f"--port={self.port}", f"--cluster_name={self.name}",
                                            stdout=log, stderr=log)
        eventually(self._answers, lambda: f"{self} answers: {self.log()}", START_LIMIT_SECONDS, pause=0.05)

    def pids(self) -> list[int]:
        """The postmaster, and then its children."""
        if not self.process or not self.running:
            return []
        everyone = [int(name) for name in os.listdir("/proc") if name.isdigit()]
        return [self.process.pid, *(pid for pid in everyone if _stat(pid)[1:2] == [str(self.process.pid)])]

    def hang(self) -> None:
        """Connections stay open, and get no answer."""
        if self.process:
            self.process.send_signal(signal.SIGSTOP)  # First, so that it starts no further child.
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal(signal.SIGCONT)

    def revive(self) -> None:
        """Resumes or starts it."""
        (self.resume if self.running else self.start)()

    def kill(self) -> None:
        if not self.process:
            return
        self.hang()
        killed = self._signal(signal.SIGKILL)
        self.process.wait()
        self.process = None
        eventually(lambda: all(_stat(pid)[:1] in ([], ["Z"]) for pid in killed), f"the processes of {self} have ended")
        # The seventh line of the lock file names a System V segment, of which a machine has only so many.
        lock = self.data / "postmaster.pid"
        with suppress(FileNotFoundError, IndexError):
            ctypes.CDLL(None).shmctl(int(lock.read_text().splitlines()[6].split()[1]), 0, None)  # IPC_RMID
        lock.unlink(missing_ok=True)

    def sql(self, *statements: str, database: str = USER) -> str:
        """What the superuser gets: a line for each row, with `|` between the columns."""
        return self.group.run("psql", "-XqAt", "--set=ON_ERROR_STOP=1", f"--port={self.port}", f"--dbname={database}",
                              *(f"--command={each}" for each in statements))

    def configure(self, name: str, value: str) -> None:
        self.sql(f"alter system set {name} = '{value}'", "select pg_reload_conf()")

    def await_true(self, query: str) -> None:
        eventually(lambda: self.sql(query) == "t", lambda: f"{query} at {self}: {self.log()}", pause=0.05)

    def log(self) -> str:
        return self.log_path.read_text(errors="replace")[-4000:]

    def _answers(self) -> bool:
        if not self.running:
            raise RuntimeError(f"{self} has ended: {self.log()}")
        with suppress(FileNotFoundError):
            return (self.data / "postmaster.pid").read_text().split()[-1:] == ["ready"]
        return False

    def _signal(self, number: int) -> list[int]:
        pids = self.pids()
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)
        return pids


class Postgres:
    """Runs within `with`. It makes `folder` for its data, and removes it at its end.

    With `tls`, the files of a certificate and its key, `USER` can connect only with TLS. `settings` go into postgresql.conf.
    `cheap_logins` is for unoptimised brokers, which otherwise hash the password for a quarter of a second at each login."""

    def __init__(self, folder: Path, standbys: int = 2, *, tls: tuple[str, str] | None = None, cpus: Iterable[int] = (),
                 settings: Mapping[str, str] | None = None, cheap_logins: bool = False) -> None:
        self.folder, self.tls, self.cpus = folder.absolute(), tls, list(cpus)
        self.servers = [Server(self, f"postgres-{number}") for number in range(1 + standbys)]
        names = ", ".join(f'"{server.name}"' for server in self.servers)
        self.settings = {**SETTINGS, "synchronous_standby_names": f"any 1 ({names})" if standbys else "", **(settings or {})}
        self.primary = self.servers[0]
        #: A former primary is not among them before `heal`.
        self.standbys: list[Server] = []
        self._clients: list[subprocess.Popen[Any]] = []
        self._poolers: list[tuple[int, subprocess.Popen[Any]]] = []
        self._secret = secrets.token_hex()
        self._verifier = _verifier(1 if cheap_logins else 4096)

    def __repr__(self) -> str:
        return f"the database at {self.primary}"

    def __enter__(self) -> "Postgres":
        self.folder.mkdir(parents=True)
        try:
            self._create()
            self.heal()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for client in self._clients:
            with client:
                client.kill()
        for server in self.servers:
            server.kill()
        shutil.rmtree(self.folder)

    @property
    def ports(self) -> list[int]:
        """Where brokers reach each server."""
        return [port for port, _ in self._poolers] or [server.port for server in self.servers]

    @property
    def url(self) -> str:
        """The value of `--journal-url` or `--metadata-store-url`. It names all servers."""
        return f"postgres://{USER}:{PASSWORD}@{','.join(f'{HOST}:{port}' for port in self.ports)}/{USER}"

    def sql(self, *statements: str) -> str:
        return self.primary.sql(*statements)

    def pids(self) -> list[int]:
        return [pid for server in self.servers for pid in server.pids()]

    def pool(self) -> str:
        """Starts PgBouncer in transaction mode before the primary, and returns its URL."""
        port, _ = self._start_pooler(self.primary)
        return f"postgres://{USER}:{PASSWORD}@{HOST}:{port}/{USER}"

    def pool_all(self) -> None:
        """Gives each server a PgBouncer on a new port, which `url` names from now on. Those of an earlier call end."""
        for _, pooler in self._poolers:
            pooler.kill()
        self._poolers = [self._start_pooler(server) for server in self.servers]

    def _start_pooler(self, server: Server) -> tuple[int, subprocess.Popen[Any]]:
        port = free_port()
        users, log = self._file("pool-users", f'"{USER}" "{PASSWORD}"\n'), Path(self._file(f"pool-{port}.log", ""))
        lines = ["[databases]", f"{USER} = host={HOST} port={server.port}", "[pgbouncer]", f"listen_addr = {HOST}",
                 f"listen_port = {port}", "unix_socket_dir =", f"auth_file = {users}", "pool_mode = transaction",
                 "server_round_robin = 1", "server_login_retry = 1", f"logfile = {log}", ""]
        self._clients.append(self.spawn("pgbouncer", "--quiet", self._file(f"pool-{port}.ini", "\n".join(lines))))
        eventually(lambda: "process up" in log.read_text(), log.read_text, pause=0.05)
        return port, self._clients[-1]

    def leave_open(self, statement: str) -> None:
        """`USER` runs it in a transaction, and then says nothing more."""
        self._clients.append(self.spawn("psql", "-Xq", self.primary.url, f"--command=begin; {statement}", "--file=-",
                                        stdin=subprocess.PIPE, stdout=subprocess.DEVNULL))
        self.primary.await_true("select count(*) > 0 from pg_stat_activity where state = 'idle in transaction'")

    def recycle_log(self) -> None:
        """Gives each server 256 MB of log files to use again, as one has that has been running for a while."""
        for server in self.servers:
            server.configure("min_wal_size", "1GB")
            server.configure("wal_keep_size", "0")
        self.sql(*["create table filler (); drop table filler", "select pg_switch_wal()"] * 16, "checkpoint")
        end = self.sql("select pg_current_wal_flush_lsn()")
        for standby in self.standbys:
            standby.await_true(f"select pg_last_wal_replay_lsn() >= '{end}'")
            standby.sql("checkpoint")
        for server in self.servers:
            server.configure("wal_keep_size", self.settings["wal_keep_size"])

    def cpu_seconds(self) -> float:
        """Of the running servers, with their children that have ended."""
        return sum(int(ticks) for pid in self.pids() for ticks in _stat(pid)[11:15]) / os.sysconf("SC_CLK_TCK")

    def promote(self) -> Server:
        """Makes the standby with the longest log the primary. It revives all standbys, since each may be the only one with a commit.

        The former primary stays dead, hanging or running. No standby confirms its commits any more."""
        for standby in self.standbys:
            standby.revive()
            standby.await_true("select pg_last_wal_receive_lsn() is not null")  # After a start it replays its own log first.
            standby.configure("primary_conninfo", "")
        for standby in self.standbys:
            standby.await_true("select count(*) = 0 from pg_stat_activity where backend_type = 'walreceiver'")
        length = "select greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) - '0/0'"
        self.primary = max(self.standbys, key=lambda standby: int(standby.sql(length)))
        self.standbys.remove(self.primary)
        if self.sql("select pg_promote()") != "t":
            raise RuntimeError(f"{self.primary} was not promoted: {self.primary.log()}")
        for standby in self.standbys:
            standby.configure("primary_conninfo", f"port={self.primary.port}")
        self._await_standbys()
        return self.primary

    def heal(self) -> None:
        """Resumes or starts all servers. A former primary becomes a standby, from a new copy."""
        members = [self.primary, *self.standbys]
        for server in members:
            server.revive()
        for server in self.servers:
            if server not in members:
                self._join(server)
        self._await_standbys()

    def spawn(self, name: str, *arguments: str | Path, **options: Any) -> subprocess.Popen[Any]:
        """Starts a program of PostgreSQL. Its variables lead to the superuser on loopback."""
        variables = {"PATH": os.defpath, "PGHOST": HOST, "PGUSER": "postgres", "PGPASSWORD": self._secret,
                     "PGSSLMODE": "disable", "PGGSSENCMODE": "disable"}
        return spawn([*_unprivileged(), program(name, "postgres"), *arguments], self.cpus, env=variables, cwd="/", **options)

    def run(self, name: str, *arguments: str | Path) -> str:
        """The output of such a program, which has to succeed."""
        with self.spawn(name, *arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as child:
            try:
                output, errors = child.communicate(timeout=START_LIMIT_SECONDS)
            finally:
                child.kill()
        if child.returncode:
            raise RuntimeError(f"{name} {arguments} ended with {child.returncode}: {output}{errors}")
        return str(output).strip()

    def _file(self, name: str, text: str) -> str:
        (self.folder / name).write_text(text)
        return str(_hand_over(self.folder / name, 0o600))

    def _create(self) -> None:
        _hand_over(self.folder, 0o700)
        self.run("initdb", "--no-sync", "--no-locale", "--encoding=UTF8", "--username=postgres", "--auth=scram-sha-256",
                 f"--pwfile={self._file('password', self._secret)}", self.primary.data)
        allowed = ["host all,replication postgres", f"{'hostssl' if self.tls else 'host'} all all"]
        settings = {"hba_file": self._file("hba.conf", "".join(f"{each} {HOST}/32 scram-sha-256\n" for each in allowed))}
        if self.tls:
            pem, key = (Path(each).read_text() for each in self.tls)
            settings |= {"ssl": "on", "ssl_cert_file": self._file("server.pem", pem), "ssl_key_file": self._file("server.key", key)}
        with open(self.primary.data / "postgresql.conf", "a") as file:
            file.writelines(f"{name} = '{value}'\n" for name, value in (settings | self.settings).items())
        self.primary.start()
        self.primary.sql("set synchronous_commit = local", f"create user {USER} password '{self._verifier}'",
                         f"create database {USER} owner {USER}", database="postgres")

    def _join(self, server: Server) -> None:
        server.kill()
        with suppress(FileNotFoundError):
            shutil.rmtree(server.data)
        self.run("pg_basebackup", "--no-sync", "--no-manifest", "--checkpoint=fast", "--wal-method=fetch",
                 f"--port={self.primary.port}", f"--pgdata={server.data}")
        self._file(f"{server.name}/standby.signal", "")
        self._file(f"{server.name}/postgresql.auto.conf", f"primary_conninfo = 'port={self.primary.port}'\n")
        server.start()
        self.standbys.append(server)

    def _await_standbys(self) -> None:
        self.primary.await_true(f"select count(*) = {len(self.standbys)} from pg_stat_replication where state = 'streaming'")
