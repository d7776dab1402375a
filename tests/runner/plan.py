"""The steps of scripts/test, and its three tiers. Steps start in the order of their list, so long ones stand before short ones."""

from itertools import chain

from .commands import COMPILED, REPORT, WORKSPACE, cargo_test, given, maven, nextest, pytest
from .step import Kind, Step

#: How many steps that mostly wait run at once.
SLOTS = 3

AFTER_SETUP = ("setup",)
AFTER_COMPILE = ("setup", "compile")
AFTER_LIST = ("setup", "list")
AFTER_DOWNLOADS = ("setup", "binary", "downloads")

SIMULATED = "package(vela-simulator) | test(/^client_simulation::/)"
LOOM = "RUSTFLAGS='--cfg loom' tests/runner/nextest -p vela-limiter --locked --cargo-profile ci --target-dir target/loom --lib loom"
#: The step `compile` builds the examples.
APPLICATIONS = 'VELA_TEST_RUST_DRIVER="${VELA_BIN%/*}/examples/application_driver" tests/applications/run --logs "$REPORTS"'

# Each test of tests/python is in one of these five suites, or in that of tests/tools/run.
EMBEDDED = "tests/python --ignore=tests/python/{bucket,cluster,geo}"
CONFORMANCE = f"{EMBEDDED} -m 'not restart'"
CRASH = f"{EMBEDDED} -m restart"
BUCKET = "tests/python/bucket"
CLUSTER = "tests/python/cluster"
GEO = "tests/python/geo"
POSTGRES = "tests/python/cluster/test_cluster_postgres*.py"
SOAKS = ("tests/python/bucket/test_bucket_soak.py", "tests/python/cluster/test_cluster_soak.py")

#: The parts of CONFORMANCE and CRASH that are in the basic tier. They start no program but the broker.
MESSAGING = ("tests/python/{messaging/test_{acknowledging,delayed,dispatch,failover,key_shared,producers,publishing,reading_positions,"
             "subscribing},web/test_websocket}.py")
KILLS = "tests/python/storage/test_crash.py"
FIRST_MESSAGE = "tests/python/commands/test_readme_example.py"
NOT_BASIC = f"--ignore={MESSAGING} --ignore={KILLS} --ignore={FIRST_MESSAGE}"

#: Parts of the names of simulations that take minutes together with an unoptimised simulator. The profile `ci` runs them.
SLOW_SIMULATIONS = ("cluster::", "planted_faults", "holes_survive", "what_comes_twice", "storing_keeps_up", "questions_that_wait")
#: In both tiers: the full one runs them with debug assertions, and with all seeds.
RUST = [
    Step("simulation", "whole brokers in one thread, from seeds, and in the profile ci also clusters with store faults",
         cargo_test("--test simulation", in_dev=" ".join(f"--skip {name}" for name in SLOW_SIMULATIONS)),
         Kind.COMPUTES, after=AFTER_COMPILE),
    Step("unit", "the other Rust tests that need no server; the house rules",
         cargo_test("--exclude vela-simulator --tests", "--test-threads 3"), Kind.TIMED, after=AFTER_COMPILE),
]

#: Needs only Rust, a C compiler, git and Python.
BASIC = [
    Step("setup", "checks and installs the programs that the other steps need",
         'scripts/setup $SETUP_GROUPS >"$REPORTS/variables"', after=()),
    Step("binary", "builds the broker, the client and the load generator",
         f"cargo build {WORKSPACE} --profile $TEST_PROFILE --bins", Kind.COMPILES, "binary", after=()),
    Step("compile", "builds the tests that are written in Rust",
         f'cargo test {WORKSPACE} --profile $TEST_PROFILE --no-run --message-format json-render-diagnostics >"$REPORTS/artifacts.json"',
         Kind.COMPILES),
    Step("first-message", "the README's example", pytest(FIRST_MESSAGE), needs="pytest"),
    *RUST,
    Step("messaging", "publishing and consuming with the official Python client, raw frames and WebSocket",
         pytest(f"--cores 2 {MESSAGING}", 2), Kind.TIMED, "pytest"),
    Step("kills", "kill -9 while publishing, acknowledging and sorting", given(pytest(KILLS), VELA_CRASH_ROUNDS=4), Kind.TIMED, "pytest"),
]

FULL = [
    *RUST,
    Step("downloads", "fetches and builds the clients in Go and Java, and Pulsar's tools",
         "tests/go/run -vet=off -run '^$' -exec true; tests/java/run -DskipTests; tests/java/run --v5 -DskipTests; "
         "tests/applications/build; tests/tools/run --download", needs="go java tools", after=AFTER_SETUP),
    Step("fmt", "the format of the Rust code", "cargo fmt --all --check", needs="fmt", after=AFTER_SETUP),
    Step("python", "ruff and mypy", "scripts/lint-python", needs="python", after=AFTER_SETUP),

    Step("list", "lists the test programs for cargo-nextest",
         f"cargo-nextest nextest list {WORKSPACE} --cargo-profile $TEST_PROFILE --list-type binaries-only -T json "
         f">{COMPILED}/binaries.json; "
         f"cargo metadata --locked --no-deps --format-version 1 >{COMPILED}/cargo.json", Kind.COMPILES, "compile", AFTER_COMPILE),
    Step("clippy", "the lints of the Rust code",
         f"cargo clippy {WORKSPACE} --profile $TEST_PROFILE --all-targets "
         "--features vela-fuzz/programs -- -D warnings",
         Kind.COMPILES, "clippy", AFTER_SETUP),
    Step("compile-loom", "builds the limiter for loom", f"{LOOM} --no-run", Kind.COMPILES, "loom", AFTER_SETUP),
    Step("examples", "the examples in the crates' documentation", f"cargo test {WORKSPACE} --profile $TEST_PROFILE --doc", Kind.COMPILES),
    Step("instructions", "what a message costs on its way through the broker", "scripts/count-instructions", Kind.COMPUTES, "instructions"),

    Step("conformance", "the rest of the protocol, the admin API and security, on two cores",
         given(pytest(f"--cores 2 {NOT_BASIC} --skip-long {CONFORMANCE}", 4), VELA_VOLUME_MESSAGES=20_000, VELA_BAD_FRAMES=20_000),
         Kind.TIMED, "conformance"),
    Step("crash", "restarts, check and repair; as root, a disk that loses power or fails",
         given(pytest(f"{NOT_BASIC} --skip-long {CRASH}", 3), VELA_CRASH_ROUNDS=4), Kind.TIMED, "crash"),
    Step("cluster", "three brokers with MinIO, etcd and PostgreSQL: admin calls, a take-over, a fence, a migration",
         pytest(f"--skip-long {CLUSTER}"), Kind.TIMED, "cluster"),
    Step("guest", "sorting, cold reads and overload on Debian 12's kernel in QEMU, in a control group of version 2",
         pytest("--skip-long tests/kernels"), Kind.TIMED, "guest"),
    Step("bucket", "backup, restore and offload, with MinIO", pytest(f"--skip-long {BUCKET}", 3), needs="bucket"),
    Step("geo", "replication between regions of single brokers and clusters", pytest(f"--skip-long {GEO}", 2), Kind.TIMED, "geo"),
    Step("loom", "lock-free code under every interleaving", given(LOOM, VELA_LOOM_SHORT=1), after=("setup", "compile-loom")),
    Step("model", "the fence and the take-over under every interleaving", "tests/model/run", needs="model", after=AFTER_SETUP),
    Step("page", "the broker's page in headless Chromium", pytest("--skip-long tests/page"), needs="page"),
    Step("java", "the official Java client", maven(), after=AFTER_DOWNLOADS, lock="java"),
    Step("tools", "pulsar-admin, pulsar-client and pulsar-perf", f"tests/tools/run {REPORT} --skip-long -k test_tools",
         after=AFTER_DOWNLOADS),
    Step("deploy", "what is under deploy/: unit, images, chart, monitoring", pytest("tests/deploy"), needs="deploy"),
    Step("v5", "the V5 API of the Java client of Pulsar 5", maven("--v5"), after=AFTER_DOWNLOADS, lock="java"),
    # `go vet` would go through all packages of the client. `long` has it.
    Step("go", "the official Go client", "tests/go/run -v -vet=off", after=AFTER_DOWNLOADS, lock="go"),
    Step("client", "the Rust client against a broker",
         nextest("package(vela-client)", "--run-ignored only -j 6"), Kind.TIMED, after=AFTER_LIST),
    Step("fallback", "the runtime and a part of `conformance` on epoll",
         given(nextest("package(vela-runtime)", "-j 3") + "; " + pytest("tests/python/messaging/test_publishing.py --cores 2"),
               TEST_ENV_VELA_IO_URING="off"), Kind.TIMED, "conformance", AFTER_LIST),
    Step("faults", "vela-bench notices each fault between it and the broker",
         pytest("bench/tests/test_faults.py"), Kind.TIMED, "faults"),
    # Its loads fill both cores. Beside the simulation, the healthy clients would be too slow to count as healthy.
    Step("mixed", "memory, disk and healthy clients in four drawn installations with every offender, a kill, a start and a check",
         'tests/isolation/run scripts/overload mixed --seed 15 49 231 --time-scale 25 --patience 120 --logs "$REPORTS" && '
         'tests/isolation/run scripts/overload mixed --seed 459 --no-offenders --time-scale 25 --patience 120 --logs "$REPORTS"',
         Kind.COMPUTES, "compare", AFTER_LIST),
    Step("some-applications", "three random applications that have found lost messages",
         f"{APPLICATIONS} --site single --seed 3 11 15", Kind.TIMED, "applications", (*AFTER_DOWNLOADS, "compile")),
    Step("draws", "random applications draw each option, policy and setting; their rules notice violations",
         pytest("tests/applications"), needs="applications", after=AFTER_DOWNLOADS),
    Step("etcd", "the client of etcd against real members",
         nextest("package(vela-cluster-io)", "--run-ignored only"), Kind.TIMED, "servers", AFTER_LIST),
    Step("postgres", "journals and metadata against real servers: fail-overs, PgBouncer, TLS, privileges",
         nextest("package(vela-postgres)", "--run-ignored only"), Kind.TIMED, "pooler", AFTER_LIST),
    Step("compare", "what scripts/compare decides and calculates",
         pytest("bench/tests/test_compare*.py"), needs="compare"),
    Step("dependencies", "licenses, bans and sources of the crates", "scripts/check-dependencies", needs="dependencies", after=AFTER_SETUP),
    Step("runner", "the code of scripts/test and the isolation of tests",
         pytest("tests/runner"), needs="compare"),
]

TIERS = {"basic": BASIC, "full": FULL}

BY_NAME = [
    # In the profile `dev`, which builds incrementally.
    Step("engine", "after a change of the engine: its unit tests, and a short simulation",
         given("tests/runner/nextest --locked -p vela-engine -p vela-simulator "
               "-E 'package(vela-engine) | test(=runs::random_runs_keep_every_promise)'", VELA_SIM_SEEDS=20),
         Kind.COMPILES, "unit", AFTER_SETUP),
    Step("soak", "one broker and three under load and faults for two hours, or VELA_SOAK_SECONDS: nothing is lost or keeps growing",
         given(pytest(f"-raP {' '.join(SOAKS)}", 2), VELA_SOAK_SECONDS="${VELA_SOAK_SECONDS:-7200}"),
         Kind.TIMED, "cluster", only_here=SOAKS),
    Step("advisories", "known vulnerabilities of the crates; needs github.com",
         "scripts/check-dependencies --advisories", needs="dependencies", after=AFTER_SETUP),
]


def faults(rounds: int, tests: str, workers: int = 0) -> str:
    """The log also has the seeds and the counts of the tests that pass."""
    return given(pytest(f"-raP tests/python/{tests}", workers, "worksteal"), VELA_FAULT_ROUNDS=rounds)


#: The release that introduced cluster format 1.
OLD_BUILD = "tests/runner/old-build 652b71df00bcbd618ce96e5fb2ebc0e60ab040ab"
#: Release 0.3.0, the earliest to which an upgrade can be taken back.
LAST_BUILD = "tests/runner/old-build 41455c9ad24b5d8d0701105a1ad3855eb4e6896f"
#: Release 0.4.0.
LATEST_BUILD = "tests/runner/old-build 5b6536bafdd3ef82012981ff4222aee979e49b85"
#: Only brokers of 0.4.0 or later can run beside this build in a cluster.
BROKER_WAY_BACK = pytest("-raP tests/python/bucket/test_bucket_way_back.py")
WAY_BACK = pytest("-raP tests/python/{bucket/test_bucket,cluster/test_cluster}_way_back.py")
QUICK_BUILD = '"$PWD/target/x86_64-unknown-linux-gnu/quick/vela"'
FRESH_SEED = "$((RANDOM << 30 | RANDOM << 15 | RANDOM))"
LONG = {
    "disk": [
        Step("power-cuts", "200 power cuts; needs root", faults(200, "storage/test_disk_faults.py -k power_cut", 2), Kind.TIMED, "crash"),
        Step("disk-errors", "350 failed writes and flushes; needs root",
             faults(200, "storage/test_disk_faults.py -k 'not power_cut'", 3), Kind.TIMED, "crash"),
        Step("flipped-bits", "200 flipped bits", faults(200, "storage/test_repair.py -k flipped_bit"), needs="crash"),
        Step("small-disk", "a log on a file system that is really full",
             "tests/runner/small-disk " + nextest("test(a_really_full_disk)", "--run-ignored only"), after=AFTER_LIST,
             only_here=("broker/log/io/src/file/tests/faults.rs::a_really_full_disk",)),
    ],
    "crashes": [
        Step("bucket-whole", "all of `bucket`, with 50 restores", given(pytest(BUCKET, 3), VELA_FAULT_ROUNDS=50), needs="bucket"),
        Step("transaction-kills", "100 kill -9 during transactions",
             given(maven("-Dtest=ExactlyOnceSuite"), VELA_TRANSACTION_KILLS=100, TEST_ENV_VELA_CORES=2),
             Kind.TIMED, "java", lock="java"),
        Step("crash-whole", "all of `crash`, with 20 kills in a test and a fresh seed",
             given(pytest(CRASH, 3), VELA_CRASH_SEED=FRESH_SEED), Kind.TIMED, "crash"),
    ],
    "cluster": [
        Step("random-faults", "200 rounds of kills, pauses and partitions",
             faults(200, "cluster/test_cluster_faults.py -k random"), Kind.TIMED, "cluster"),
        Step("cluster-whole", "all of `cluster` but the tests of the parts `postgres` and `recovery`",
             pytest(f"-k 'not postgres and not test_cluster_disasters and not test_cluster_lost_objects' {CLUSTER}"),
             Kind.TIMED, "cluster", lock="cluster"),
        Step("planned-moves", "1,000 moves of shards under load",
             faults(200, "cluster/test_cluster_faults.py -k planned"), Kind.TIMED, "cluster", lock="cluster"),
    ],
    "regions": [
        Step("geo-faults", "200 kills and cuts of two regions under load both ways",
             faults(200, "geo/test_geo_faults.py"), Kind.TIMED, "geo"),
        Step("pulsar-jars", "fetches Apache Pulsar", '"$VELA_VENV/bin/python" bench/peers/apache-pulsar/start --fetch',
             needs="tools", after=AFTER_SETUP),
        Step("geo-whole", "all of `geo`, also with Apache Pulsar as the other region", pytest(GEO), Kind.TIMED, "geo",
             ("setup", "binary", "pulsar-jars")),
    ],
    "differential": [
        Step("differential", "the same scenarios on Vela and on Apache Pulsar, with only the known differences",
             pytest("-raP tests/differential"), Kind.TIMED, "conformance", ("setup", "binary", "pulsar-jars"),
             only_here=("tests/differential/",)),
    ],
    "jobs": [
        Step("job-kills", "100 kills and moves of a job queue on one broker",
             faults(100, "messaging/test_job_queue.py"), Kind.TIMED, "crash"),
        Step("job-take-overs", "the same in a cluster", faults(100, "cluster/test_cluster_job_queue.py"), Kind.TIMED, "cluster"),
    ],
    "scalable": [
        Step("layout-changes", "200 splits and merges under load; 200 more, each with a kill -9",
             given(maven("--v5 -Dlimit.seconds=900 -Dtest=V5ChangesSuite"), VELA_FAULT_ROUNDS=200), Kind.TIMED, "java", lock="java"),
        # The client waits 4 s for a layout, and the tests' build can need longer for a take-over.
        Step("layout-take-overs", "200 splits and merges in a cluster, each with a kill -9 of one of three brokers",
             given(maven(f"--v5 --vela {QUICK_BUILD} -Dlimit.seconds=2700 -Dtest=V5ClusterKills"), VELA_FAULT_ROUNDS=200),
             Kind.TIMED, "java servers", ("setup", "quick-build"), "java",
             only_here=("tests/java/v5/src/test/java/conformance/V5ClusterKills.java",)),
    ],
    "postgres": [
        Step("promotions", "200 random faults of brokers and PostgreSQL, with promotions of a standby",
             faults(200, "cluster/test_cluster_faults.py -k 'promotions and journals'"), Kind.TIMED, "cluster"),
        Step("no-etcd-faults", "the same with the metadata in PostgreSQL, and admin calls under way",
             faults(200, "cluster/test_cluster_faults.py -k 'promotions and metadata'"), Kind.TIMED, "cluster"),
        Step("pgbouncer-faults", "the same through PgBouncer, with changes of the database's address",
             faults(200, "cluster/test_cluster_faults.py -k 'promotions and pgbouncer'"), Kind.TIMED, "cluster"),
        Step("java-no-etcd", "`java` against three brokers without etcd",
             given(maven("--cluster"), TEST_CLUSTER_STORE="postgres"), Kind.TIMED, "cluster", AFTER_DOWNLOADS, "java"),
        Step("go-no-etcd", "`go` against them", given("tests/go/run --cluster -v -vet=off", TEST_CLUSTER_STORE="postgres"),
             Kind.TIMED, "cluster", AFTER_DOWNLOADS, "go"),
        Step("postgres-whole", "journals in PostgreSQL: outages, changes of the URL, restores, transactions, permissions, TLS",
             pytest(f"-raP {POSTGRES}"), Kind.TIMED, "cluster"),
    ],
    "recovery": [
        Step("old-build", "builds a broker with cluster format 1", OLD_BUILD, Kind.COMPILES),
        Step("disasters", "50 restores after the loss of etcd and all brokers; an upgrade from format 1; the size of the bucket",
             given(faults(50, "cluster/test_cluster_disasters.py"), VELA_OLD_BIN=f"$({OLD_BUILD})"), Kind.TIMED, "cluster",
             ("setup", "binary", "old-build"), only_here=("tests/python/cluster/test_cluster_disasters.py::test_an_upgrade",)),
        Step("lost-objects", "200 lost or damaged objects", faults(200, "cluster/test_cluster_lost_objects.py", 3), Kind.TIMED, "cluster"),
    ],
    "upgrade": [
        Step("last-build", "builds release 0.3.0", LAST_BUILD, Kind.COMPILES),
        Step("way-back-last", "from 0.3.0 to this build, back and forward again, then `vela upgrade`: a broker and a backup",
             given(BROKER_WAY_BACK, VELA_OLD_BIN=f"$({LAST_BUILD})"), Kind.TIMED, "cluster",
             ("setup", "binary", "last-build"), only_here=("tests/python/bucket/test_bucket_way_back.py",)),
        Step("latest-build", "builds release 0.4.0", LATEST_BUILD, Kind.COMPILES),
        Step("way-back-latest", "the same from 0.4.0, and also a cluster under load",
             given(WAY_BACK, VELA_OLD_BIN=f"$({LATEST_BUILD})"), Kind.TIMED, "cluster",
             ("setup", "binary", "latest-build"), only_here=("tests/python/cluster/test_cluster_way_back.py",)),
    ],
    "seeds": [
        Step("loom-whole", "`loom`, with a third preemption in its largest model", LOOM, after=("setup", "compile-loom")),
        Step("fresh-seeds", "the simulations, with five times as many seeds, all fresh",
             given(nextest(SIMULATED), VELA_SIM_FROM=FRESH_SEED, VELA_SIM_TIMES=5), Kind.COMPUTES, after=AFTER_LIST),
        Step("model-seeds", "2,000 fresh programs against the model of a topic",
             given(nextest("test(/^topic_model::/)"), VELA_SIM_FROM=FRESH_SEED, VELA_SIM_SEEDS=2000), Kind.COMPUTES, after=AFTER_LIST),
        Step("control-seeds", "admin calls among the faults of 1,000 fresh simulated clusters",
             given(nextest("test(admin_calls_among_faults)"), VELA_SIM_FROM=FRESH_SEED, VELA_SIM_SEEDS=1000),
             Kind.COMPUTES, after=AFTER_LIST),
    ],
    "applications": [
        Step("application-seeds", "300 fresh random applications on five clients: one broker, two regions, a cluster on PostgreSQL",
             f"{APPLICATIONS} --count 300", Kind.TIMED, "applications", AFTER_COMPILE),
    ],
    "repeats": [
        Step("one-core", "all of `conformance`, on one core", pytest(f"--cores 1 {CONFORMANCE}", 3), Kind.TIMED, "conformance"),
        Step("two-cores", "volume and bad input at their full size on two cores, with a fresh seed",
             given(pytest("tests/python/{messaging/test_volume,protocol/test_bad_input}.py --cores 2"),
                   VELA_BAD_SEED=FRESH_SEED), needs="conformance"),
        Step("epoll", "the data path without io_uring",
             given(pytest("tests/python/{messaging/test_{volume,dispatch,publishing,subscribing},protocol/test_bad_input}.py --cores 2"),
                   TEST_ENV_VELA_IO_URING="off"), Kind.TIMED, "conformance"),
        Step("epoll-crash", "kill -9 without io_uring",
             given(pytest("tests/python/storage/test_crash.py"), TEST_ENV_VELA_IO_URING="off"), needs="crash"),
        Step("go-two-cores", "`go` on two cores, after `go vet`",
             given("tests/go/run -v", TEST_ENV_VELA_CORES=2), Kind.COMPILES, "go", lock="go"),
        Step("page-whole", "all of `page`", pytest("tests/page"), needs="page applications", after=AFTER_DOWNLOADS),
        Step("tools-whole", "all of `tools`", f"tests/tools/run {REPORT} -k test_tools", needs="tools"),
        Step("monitoring", "rates in Prometheus, under more than a minute of load",
             given(pytest("tests/deploy/test_monitoring.py"), VELA_LOAD_SECONDS=70), Kind.TIMED, "deploy",
             only_here=("tests/deploy/test_monitoring.py::UnderLoad::test_rates",)),
    ],
    "memory": [
        # The tests' build takes minutes to fill its memory with JSON.
        Step("quick-build", "builds an optimised broker", "cargo build --profile quick --locked -p vela-broker", Kind.COMPILES,
             "binary", AFTER_SETUP),
        Step("growth", "each command and route that creates something, repeated against a broker with 128 MiB",
             f"tests/isolation/run scripts/overload growth --vela {QUICK_BUILD}",
             Kind.TIMED, "compare", ("setup", "quick-build"), "memory"),
        Step("mixed-seeds", "100 installations from fresh seeds, in 128 and 512 MiB; no healthy client waits for over a second",
             f'tests/isolation/run scripts/overload mixed --vela {QUICK_BUILD} --count 100 --logs "$REPORTS"',
             Kind.TIMED, "compare servers", ("setup", "quick-build"), "memory"),
        Step("mixed-full", "two installations that keep 128 MiB full, five times each, and one with silent frames beside floods",
             f'tests/isolation/run scripts/overload mixed --vela {QUICK_BUILD} --seed {"742913651 742913667 " * 5}459 --logs "$REPORTS"',
             Kind.TIMED, "compare", ("setup", "quick-build"), "memory"),
        Step("limiter-modes", "healthy clients beside floods on slow storage, with the memory limiter enabled, disabled and in mode auto",
             f"VELA_BIN={QUICK_BUILD} tests/isolation/run scripts/overload overload overload-default disabled auto",
             Kind.TIMED, "compare", ("setup", "quick-build"), "memory"),
    ],
    "kernels": [
        Step("guests", "`guest` on Linux 5.10, 6.1 and 6.12, with other disks and limits and 1,000 connections; a volume that hangs",
             pytest("-raP -m long tests/kernels"), Kind.TIMED, "guests"),
    ],
    "three-brokers": [
        Step("python-cluster", "a part of `conformance` against a cluster",
             pytest("--cluster tests/python/{messaging/test_{publishing,subscribing,acknowledging,key_shared},"
                    "protocol/test_names_and_lookup,admin/test_admin_topics}.py"),
             Kind.TIMED, "cluster"),
        Step("round-robin", "REST and WebSocket through a load balancer in front of a cluster",
             pytest("--cluster --round-robin tests/python/{web/test_{rest_produce,websocket},admin/test_admin_topics}.py"),
             Kind.TIMED, "cluster"),
        Step("java-cluster", "`java` against a cluster", maven("--cluster"), Kind.TIMED, "servers", AFTER_DOWNLOADS, "java",
             only_here=("tests/java/src/test/java/conformance/ClusterSuite.java",)),
        Step("v5-cluster", "`v5` against a cluster", maven("--cluster --v5"), Kind.TIMED, "servers", AFTER_DOWNLOADS, "java"),
        Step("go-cluster", "`go` against a cluster", "tests/go/run --cluster -v -vet=off", Kind.TIMED, "servers", AFTER_DOWNLOADS, "go",
             only_here=("tests/go/cluster_test.go",)),
    ],
    "stores": [
        Step("other-stores", "backup, check, restore and a take-over on Azurite and SeaweedFS", pytest("tests/stores"),
             Kind.TIMED, "cluster stores", only_here=("tests/stores/test_stores.py",)),
    ],
    "ecosystem": [
        Step("ecosystem", "Flink, Spring and the Rust crate `pulsar`", f"tests/ecosystem/run {REPORT}", needs="ecosystem",
             only_here=("tests/ecosystem/test_ecosystem.py",)),
    ],
    "functions": [
        Step("functions", "Pulsar's functions worker on a cluster, with kills of a broker and of workers; needs root",
             f"tests/functions/run {REPORT}", Kind.TIMED, "functions", only_here=("tests/functions/",)),
        Step("large-packages", "a package of 200 MiB through brokers with 128 MiB, and through a restore",
             pytest("-raP -m long tests/python/{bucket/test_bucket,cluster/test_cluster}_packages.py"), Kind.TIMED, "cluster"),
    ],
    "kubernetes": [
        Step("production", "the guide for production under load, against Kubernetes' API server; upgrades of the chart; needs root",
             f"tests/kubernetes/run {REPORT}", Kind.TIMED, "kubernetes", only_here=("tests/kubernetes/",)),
    ],
    "package": [
        Step("debian", "the Debian package in a new Debian 12; needs root", pytest("--timeout 1800 tests/deploy/debian_root.py"),
             needs="deploy package", only_here=("tests/deploy/debian_root.py",)),
    ],
    "readme": [
        Step("new-user", "the README word for word in a new clone of the last commit, not as root; needs the ports 6650 and 8080",
             pytest("-raP tests/readme"), Kind.COMPILES, "binary compare", AFTER_SETUP, only_here=("tests/readme/test_readme.py",)),
    ],
}

#: Compilers stand first, because the timed steps wait for the last of them.
STEPS = {step.name: step for step in sorted(chain(BASIC, FULL, BY_NAME, *LONG.values()), key=lambda step: step.kind is not Kind.COMPILES)}

#: Other tests start these as processes, so no report has them.
STARTED_BY_TESTS = ("broker/log/io/src/file/tests/crash.rs::crash_child", "tests/ecosystem/flink/", "tests/ecosystem/spring/",
                    "tests/ecosystem/rust/")
ONLY_IN_LONG = STARTED_BY_TESTS + tuple(name for step in STEPS.values() for name in step.only_here)
