"""Parts of the steps' commands."""

# With --workspace all steps share what is compiled: otherwise the dependencies would have other features.
WORKSPACE = "--workspace --locked"
#: The step `list` describes the test programs there, so that running them does not wait for Cargo's lock.
COMPILED = "target/test-logs/list"
REPORT = '-q --junit-xml "$REPORTS/pytest.xml"'


def pytest(arguments: str, workers: int = 0, by: str = "loadscope") -> str:
    """With `loadscope` the tests of a module or a class share a worker, and so their servers. `worksteal` spreads single tests."""
    spread = f"-n {workers} --dist {by} --no-loadscope-reorder --max-worker-restart 0" if workers else ""
    return f"tests/isolation/pytest {REPORT} {spread} {arguments}"


def cargo_test(targets: str, options: str = "", in_dev: str = "") -> str:
    """The profile `ci` runs all seeds and cases. `dev` runs few, and gives the test programs the options `in_dev` too."""
    command = f"cargo test {WORKSPACE} --profile $TEST_PROFILE --no-fail-fast --color never {targets} -- {options}"
    return f"if [ $TEST_PROFILE = ci ]; then {given(command, VELA_SIM_TIMES=1)}; else {given(command, PROPTEST_CASES=8)} {in_dev}; fi"


def nextest(tests: str, options: str = "") -> str:
    """`tests` is a filterset of cargo-nextest."""
    programs = f"--binaries-metadata {COMPILED}/binaries.json --cargo-metadata {COMPILED}/cargo.json"
    return f"tests/runner/nextest {programs} -E '{tests}' {options}"


def maven(arguments: str = "") -> str:
    return f'tests/java/run -Dreports="$REPORTS" {arguments}'


def given(command: str, **variables: object) -> str:
    """The command with these variables, unless the user has set them. The log begins with their values."""
    return "".join(f'export {name}="${{{name}:-{value}}}"; echo "{name}=${name}"; ' for name, value in variables.items()) + command
