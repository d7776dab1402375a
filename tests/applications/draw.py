"""From a seed to an application. What `exclusions.py` names is drawn again."""

import itertools
from collections.abc import Callable
from random import Random
from typing import TypeVar

from . import exclusions
from .choices import draw_table
from .model import LANGUAGES, NEIGHBOURS, SITES, TROUBLES, Application, Installation, Producer, Subscription, Trouble
from .options import BUILDERS
from .options.broker import POLICIES, SETTINGS

T = TypeVar("T")

#: The chance of each. With `implicit` the first client creates the topic.
FEATURES = {"deduplication": 0.6, "retention": 0.7, "schema": 0.4, "chunks": 0.35, "delays": 0.4, "selectors": 0.5, "transactions": 0.25,
            "encryption": 0.15, "implicit": 0.2, "keys": 0.7}
ACTIONS = {"unload": 0.5, "cut": 0.2, "grow": 0.2, "split": 0.8, "merge": 0.4, "fail_over": 0.3}
TEAM_ACTIONS = {"reopen": 0.4, "stall": 0.3, "seek": 0.25, "reset": 0.15, "recreate": 0.4, "reselect": 0.5, "clear": 0.1}
FAULTS = {"single": ("restart", "kill", "restore", "kill_driver"), "regions": ("restart", "kill", "cut_link", "kill_driver"),
          "postgres": ("restart", "kill", "move", "kill_driver")}


def allowed(draw: Callable[[], T], rules: exclusions.Rules[T]) -> T:
    for _ in range(100_000):
        if not exclusions.applies(rules, it := draw()):
            return it
    raise AssertionError(f"the exclusions leave nothing like {it}")


def extend(it: T, names: list[str], chances: dict[str, float], rules: exclusions.Rules[T], random: Random) -> None:
    """Adds to a list of `it` what the rules allow."""
    for name in random.sample(list(chances), len(chances)):
        names.append(name)
        if random.random() >= chances[name] or exclusions.applies(rules, it):
            names.pop()


def installation(seed: int, site: str | None = None) -> Installation:
    number = seed // NEIGHBOURS
    random, site = Random(f"installation/{number}"), site or SITES[number % len(SITES)]
    it = Installation(number, site, {}, random.sample(FAULTS[site], random.randint(0, 3)))
    it.settings = draw_table(SETTINGS, it, f"settings/{number}")
    return it


def producer(app: Application, name: str, is_alone: bool) -> Producer:
    random = Random(f"{app.seed}/{name}")
    packings = ["single", "batches", "batches", "key_batches", *["chunks"] * 6 * app.has("chunks")]
    it = allowed(lambda: Producer(
        app, name, random.choice(LANGUAGES), region=int(app.has("regions") and random.random() < 0.3), packing=random.choice(packings),
        is_named=random.random() < 0.5, is_numbered=random.random() < 0.4, is_patient=random.random() < 0.7,
        is_transactional=app.has("transactions") and random.random() < 0.7, is_exclusive=is_alone and random.random() < 0.3,
    ), exclusions.PRODUCERS)
    it.options = draw_table(BUILDERS[it.language]["producer"], it, f"{app.seed}/{name}")
    return it


def subscription(app: Application, name: str) -> Subscription:
    random = Random(f"{app.seed}/{name}")
    # The order of streams is what a change of segments puts at risk.
    types = ["Shared", "Shared", "Key_Shared", "Exclusive", "Reader", *["Failover"] * (6 if app.has("scalable") else 1)]
    # Workers that divide batches and retry their parts need too many independent draws to be frequent.
    is_job_queue = app.has("selectors") and Random(f"{app.seed}/{name}/jobs").random() < 0.15

    def plain() -> Subscription:
        language, kind = random.choice(LANGUAGES), "Shared" if is_job_queue else random.choice(types)
        return Subscription(
            app, name, language, kind,
            size=1 if kind in ("Exclusive", "Reader") else random.choice([1, 1, 2, 3] if kind == "Failover" else [1, 2, 3]),
            success="cumulative" if (language, kind) == ("v5", "Failover") else "ack", failure="", retries=0, selector="",
            has_index_acks=True, key_mode=random.choice(["auto", "auto", "sticky", "unordered"]), naming="name",
            is_replicated=app.has("regions") and random.random() < 0.7, is_prepared=app.has("fail_over"), is_late=False, actions=[])

    # One trait after the other, so that the clients and types with many limits are as frequent as the others.
    it = allowed(plain, exclusions.SUBSCRIPTIONS)
    traits: dict[str, list[object]] = {
        "is_prepared": [False, True], "is_late": [False, False, True], "success": ["ack", "cumulative", "transaction"],
        "selector": ["", "subscription", "keep", "keep", "drop"], "has_index_acks": [False, True], "retries": [0, 1, 2],
        "failure": ["", "nack", "nack", "nack", "later", "timeout"], "naming": ["name", "name", "name", "list", "pattern"],
    }
    if is_job_queue:
        traits |= {"size": [2, 3], "selector": ["keep"], "failure": ["nack"]}
    for trait, values in traits.items():
        before = getattr(it, trait)
        setattr(it, trait, random.choice(values))
        if exclusions.applies(exclusions.SUBSCRIPTIONS, it):
            setattr(it, trait, before)
    it.mixes_acks = it.success == "transaction" and Random(f"{app.seed}/{name}/mixes").random() < 0.4
    extend(it, it.actions, TEAM_ACTIONS, exclusions.SUBSCRIPTIONS, random)
    draw_workers(it)
    return it


def draw_workers(it: Subscription) -> None:
    it.options = [draw_table(BUILDERS[it.language][it.builder], it, f"{it.app.seed}/{it.name}", worker) for worker in range(it.size)]


def can_abandon(app: Application) -> bool:
    """`Operator.abandon` sends raw frames, without a schema or encryption, and needs access to the topic."""
    has_chunks = any(it.packing == "chunks" for it in app.producers)
    return has_chunks and not app.has("scalable", "schema", "encryption") and not any(it.is_exclusive for it in app.producers)


def trouble(app: Application) -> Trouble | None:
    """The misfit's topic is not replicated, so its clients must stay in their region."""
    random = Random(f"{app.seed}/trouble")
    it = Trouble(random.choice(list(TROUBLES)), random.choice(["python", "python", "go", "go", "java"]),
                 random.choice(["Exclusive", "Failover", "Shared", "Key_Shared"]), has_traffic=random.random() < 0.7)
    return it if random.random() < 0.7 and not app.has("fail_over") else None


def application(seed: int, site: str | None = None) -> Application:
    random, shared = Random(f"application/{seed}"), installation(seed, site)
    shapes = ["plain", "plain", "partitioned", "scalable"]
    app = allowed(lambda: Application(seed, shared, random.choice(shapes), [], []), exclusions.APPLICATIONS)
    for names, chances in ((app.features, FEATURES), (app.actions, ACTIONS)):
        extend(app, names, chances, exclusions.APPLICATIONS, random)
    count = random.randint(1, 3)
    app.producers = [producer(app, f"p{number}", count == 1) for number in range(count)]
    if can_abandon(app) and Random(f"{seed}/abandon").random() < 0.5:
        app.actions.append("abandon")
    app.subscriptions = [subscription(app, f"s{number}") for number in range(random.randint(2, 3))]
    app.policies = draw_table(POLICIES, app, f"policies/{seed}")
    app.trouble = trouble(app)
    return app


def neighbourhoods(seeds: list[int], site: str | None) -> list[list[Application]]:
    groups = itertools.groupby(sorted(set(seeds)), lambda seed: seed // NEIGHBOURS)
    return [[application(seed, site) for seed in group] for _, group in groups]
