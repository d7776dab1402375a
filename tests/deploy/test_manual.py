"""The manual against the repository: its links lead somewhere, and what it quotes exists."""

import functools
import os
import re
import tomllib
import unittest
from pathlib import Path

from support import BENCH, DEPLOY, ROOT, VELA, run, settings

#: By name, because a user's own notes may lie in the checkout.
PAGES = [
    *(ROOT / f"{name}.md" for name in ("README", "ARCHITECTURE", "CHANGELOG", "CONTRIBUTING", "SECURITY")),
    *(ROOT / name / "README.md" for name in ("bench", "client", "tests")), *ROOT.glob("docs/**/*.md"),
]
#: The changelog may name what is gone.
CURRENT = [page for page in PAGES if page.name != "CHANGELOG.md"]
#: Flags and names of Pulsar, etcd and other tools that the pages mention.
FOREIGN = {
    "--auto-compaction-retention", "--basetemp", "--build-arg", "--bump-revision", "--cacert", "--path", "--quota-backend-bytes",
    "aggregatePublisherStatsByProducerName", "creationDate", "getBrokerPublishTime", "getIndex", "journalSyncData",
    "maxConcurrentLookupRequest", "maxPendingAddRequestsPerThread", "modificationDate", "serviceName", "shadowTopics",
    "subscriptionRolePrefix", "tokenPublicAlg", "topicHashPositions", "--wipe-data",
}
#: Placeholders, parts of names, and files that only an image has.
NOT_LITERAL = re.compile(r".*/x\.rs|--.*-|--x-s3|backlogQuotaDefault|bin/apply-config-.*")


def prose(page: Path) -> str:
    """The page without its blocks of code."""
    return re.sub(r"(?ms)^ *```.*?^ *```", "", page.read_text())


def links(page: Path) -> list[str]:
    """The targets of its links into the repository."""
    return [target for target in re.findall(r"\]\(([^)\s]+)\)", prose(page)) if "://" not in target]


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub makes of its headings."""
    headings = re.findall(r"(?m)^#+ (.*)$", prose(page))
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@functools.cache
def files() -> list[str]:
    """The paths of the repository's files, without what builds leave."""
    found = []
    for folder, folders, names in os.walk(ROOT):
        folders[:] = [name for name in folders if name not in ("target", "node_modules", "__pycache__") and name[0] != "."]
        found += [os.path.relpath(f"{folder}/{name}", ROOT) for name in names]
    return found


def text_of(pattern: str) -> str:
    """The text of all files whose paths match, but for this one."""
    paths = [ROOT / path for path in files() if re.fullmatch(pattern, path)]
    return "\n".join(path.read_text() for path in paths if not path.samefile(__file__))


def help_of(*command: str | Path) -> str:
    """The help of a program and of all its subcommands."""
    text = run(*command, "--help")
    # `vela` groups its commands under several headings.
    names = re.findall(r"(?m)^  ([a-z][a-z-]*)  ", re.split(r"(?m)^(?:Options|Arguments)\b", text.partition("Usage:")[2])[0])
    return text + "".join(help_of(*command, name) for name in names if name != "help")


def quoted(page: Path) -> list[str]:
    """Its spans of code, and the lines of its shell blocks."""
    blocks = "".join(re.findall(r"(?s)```sh\n(.*?)```", page.read_text())).replace("\\\n", " ")
    return re.findall(r"`([^`]+)`", prose(page)) + [line.strip() for line in blocks.splitlines()]


class Names(unittest.TestCase):
    def check(self, pattern: str, known: set[str], start: str = "") -> None:
        """Whatever matches `pattern` is known, in all quotes whose beginning matches `start`."""
        quotes = [(page, quote) for page in CURRENT for quote in quoted(page) if re.match(start, quote)]
        named = {(page, name) for page, quote in quotes for name in re.findall(pattern, quote)}
        self.assertGreater(len(named), 100)
        known = known | FOREIGN
        unknown = [f"{page.relative_to(ROOT)}: {name}" for page, name in named if name not in known and not NOT_LITERAL.fullmatch(name)]
        self.assertEqual(sorted(unknown), [])

    def test_every_source_path_exists(self) -> None:
        """A path may leave out its first folders, and `src`. A crate's name without `vela-` may stand for its folder."""
        manifests = [ROOT / path for path in files() if path.startswith("broker/") and path.endswith("/Cargo.toml")]
        names = {str(file.parent.relative_to(ROOT)): tomllib.loads(file.read_text())["package"]["name"] for file in manifests}
        short = [path.replace(f"{folder}/src", name.removeprefix("vela-"), 1) for path in files() for folder, name in names.items()
                 if path.startswith(f"{folder}/src/")]
        paths = [form.split("/") for path in [*files(), *short] for form in (path, path.replace("/src/", "/"))]
        known = {"/".join(parts[start:end + 1]) for parts in paths for end in range(len(parts)) for start in range(end + 1)}
        folders = "bench|broker|client|cluster|codec|deploy|docs|engine|http|log|node|runtime|scripts|store|tests|topic"
        self.check(rf"(?<!\S)((?:{folders})/[\w./-]*\w|\w[\w./-]*\.(?:rs|py|md))/?(?!\S)", known)

    def test_every_flag_is_one_of_a_program_or_a_script(self) -> None:
        flag = r"--[a-z][\w-]*"
        helps = "".join(map(help_of, (VELA, BENCH, VELA.with_name("vela-client"))))
        scripts = text_of(r"scripts/[^/]+|deploy/standalone/bin/.+")
        declared = re.findall(rf'(?:add_argument|addoption|add)\(\s*"({flag})', text_of(r"(bench|tests)/.*\.py"))
        known = {*re.findall(flag, helps + scripts), *declared, *(setting["flag"] for setting in settings().values())}
        self.check(flag, known, start=r"--|vela(-client|-bench)? ")

    def test_every_name_in_camel_case_is_a_setting_or_known_to_the_code(self) -> None:
        """Fields of JSON and parameters of routes look like settings. serde derives some of them from snake case."""
        code = re.sub(r"(?m)^\s*//.*", "", text_of(r"(?!.*test)(broker|client|proto)/.*\.(rs|proto)|deploy/.*/values\.yaml"))
        words = {re.sub(r"_([a-z])", lambda found: found[1].upper(), word) for word in set(re.findall(r"\w+", code))}
        self.check(r"^([a-z]+[A-Z]\w*)(?:=|$)", words | set(settings()))


class Architecture(unittest.TestCase):
    PAGE = ROOT / "ARCHITECTURE.md"

    def test_the_overview_is_short_and_names_every_page_of_the_internals(self) -> None:
        self.assertLessEqual(self.PAGE.stat().st_size, 15_000)
        self.assertEqual(set(ROOT.glob("docs/internals/*.md")) - {ROOT / target for target in links(self.PAGE)}, set())

    def test_every_crate_is_listed_in_its_layer(self) -> None:
        layers = re.findall(r"(?ms)^    &\[(.*?)\],$", (ROOT / "tests/house-rules/src/crates.rs").read_text())
        enforced = [(str(number), name) for number, layer in enumerate(layers, 1) for name in re.findall(r"[\w-]+", layer)]
        listed = []
        for number, folder in re.findall(r"(?m)^\| (\d+) \| `([\w/-]+)`", self.PAGE.read_text()):
            listed.append((number, re.findall(r'(?m)^name = "vela-(.+)"$', (ROOT / folder / "Cargo.toml").read_text())[0]))
        self.assertCountEqual(listed, enforced)


class Manual(unittest.TestCase):
    def test_every_link_has_its_file_and_its_heading(self) -> None:
        broken = []
        for page in PAGES:
            for target in links(page):
                name, _, anchor = target.partition("#")
                file = page.parent / name if name else page
                if not file.exists() or (anchor and anchor not in anchors(file)):
                    broken.append(f"{page.relative_to(ROOT)}: {target}")
        self.assertEqual(broken, [])

    def test_the_readme_links_to_an_index_of_every_page(self) -> None:
        self.assertIn("docs/README.md", links(ROOT / "README.md"))
        named = {target.partition("#")[0] for target in links(ROOT / "docs/README.md")}
        self.assertEqual({page.name for page in ROOT.glob("docs/*.md")} - named, {"README.md"})

    def test_the_debian_package_has_every_page_and_picture_in_its_place(self) -> None:
        assets = tomllib.loads((ROOT / "broker/Cargo.toml").read_text())["package"]["metadata"]["deb"]["assets"]
        packed = {place + file.name for source, place, _ in assets for file in ROOT.glob(source.removeprefix("../"))}
        manual = {path.replace("docs/", "usr/share/doc/vela/", 1) for path in files() if path.startswith("docs/")}
        self.assertEqual(manual - packed, set())

    def test_the_list_of_errors_quotes_texts_of_the_broker(self) -> None:
        sources = [*ROOT.glob("broker/src/**/*.rs"), *ROOT.glob("broker/*/src/**/*.rs"), *ROOT.glob("broker/*/*/src/**/*.rs")]
        code = re.sub(r"\\\n\s*", "", "".join(file.read_text() for file in sources))
        # The last column is the remedy.
        cells = [line.rsplit(" | ", 1)[0] for line in prose(ROOT / "docs/errors.md").splitlines() if line.startswith("| `")]
        quotes = [quote for cell in cells for quote in re.findall(r"`([^`]+)`", cell)]
        self.assertGreater(len(quotes), 50)
        patterns = {quote: ".+?".join(map(re.escape, quote.split("…"))) for quote in quotes}
        self.assertEqual([quote for quote, pattern in patterns.items() if not re.search(pattern, code)], [])

    def test_every_alert_has_a_remedy(self) -> None:
        alerts = re.findall(r"alert: (\w+)", (DEPLOY / "monitoring/alerts.yaml").read_text())
        self.assertEqual(set(re.findall(r"`(Vela[A-Z]\w+)`", (ROOT / "docs/monitoring.md").read_text())), set(alerts))
