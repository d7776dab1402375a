"""What `scripts/cluster` does once it has its programs. The head of that script describes it."""

import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from harness.cluster import SUITE_FLAGS, Cluster, cluster_with_minio, folder_for_a_server
from harness.isolation import for_tests
from harness.postgres import Postgres

BROKERS, FIRST_PORT, FIRST_WEB_PORT = 3, 6650, 8080
#: Longer than a lease, so that the take-over can be seen.
RESTART_SECONDS = 15


def describe(database: Postgres) -> None:
    for server in database.servers:
        role = "primary" if server is database.primary else "standby"
        print(f"  {server.url}  {role}, process {server.process and server.process.pid}, log {server.log_path}")


def mend(database: Postgres) -> None:
    """Does what a managed service would do about servers that have ended."""
    if ended := [server for server in database.servers if not server.running]:
        print(f"{' and '.join(map(str, ended))} ended.")
        time.sleep(RESTART_SECONDS)
        if not database.primary.running:
            database.promote()
        database.heal()
        print("The database is whole again:")
        describe(database)


def serve(cluster: Cluster, database: Postgres | None) -> None:
    """Runs until it is interrupted."""
    for number in range(BROKERS):
        cluster.add(port=FIRST_PORT + number, web_port=FIRST_WEB_PORT + number).start()
    print(f"The cluster is ready: pulsar://{','.join(f'{each.host}:{each.port}' for each in cluster.brokers)}")
    for broker in cluster.brokers:
        print(f"  {broker.url}  {broker.admin}  process {broker.child.pid}, log {broker.log_path}")
    if database:
        print(f"Metadata and journals are in PostgreSQL. If you kill -9 the primary, a standby is promoted after {RESTART_SECONDS} s.")
        describe(database)
    print(f"A broker that you kill is started again after {RESTART_SECONDS} s. Ctrl-C stops the cluster and deletes its messages.")
    while True:
        time.sleep(0.2)
        if database:
            mend(database)
        for broker in cluster.brokers:
            if not broker.running:
                print(f"{broker.url} has ended with {broker.child.returncode}.")
                broker.kill()
                time.sleep(RESTART_SECONDS)
                print(f"{broker.url} is back as process {broker.start().child.pid}.")


def run(cluster: Cluster, command: list[str]) -> int:
    """The command connects to one broker and makes its admin calls at another."""
    first, second, _ = cluster.start(BROKERS).brokers
    variables = {"PULSAR_URL": first.url, "PULSAR_ADMIN_URL": second.admin, "PULSAR_IS_VELA": "true"}
    status = subprocess.run(command, env=os.environ | variables | for_tests(variables), check=False).returncode
    if status:
        print(*(broker.log(30) for broker in cluster.brokers), sep="\n", file=sys.stderr)
    cluster.stop()
    return status


def main(binary: str, *arguments: str) -> int:
    at = arguments.index("--") if "--" in arguments else len(arguments)
    flags, command = list(arguments[:at]), list(arguments[at + 1:])
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    try:
        with tempfile.TemporaryDirectory(prefix="vela-cluster-") as folder, ExitStack() as stack:
            database = None
            if "--postgres" in flags or os.environ.get("TEST_CLUSTER_STORE") == "postgres":
                database = stack.enter_context(Postgres(stack.enter_context(folder_for_a_server()), cheap_logins=bool(command)))
                flags = [each for each in flags if each != "--postgres"]
            elif command:
                flags = [*SUITE_FLAGS, *flags]
            cluster = stack.enter_context(cluster_with_minio(Path(binary), Path(folder), flags, database=database))
            if command:
                return run(cluster, command)
            serve(cluster, database)
    except KeyboardInterrupt:
        return 130 if command else 0
    except (AssertionError, OSError, RuntimeError) as error:
        print(f"scripts/cluster: {error}", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
