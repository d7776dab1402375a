"""The figures on the page, against what the official client has written and received.

`VELA_TEST_FIGURES_SEED` is the first seed of the random installations, and `VELA_TEST_FIGURES_ROUNDS` the number of seeds."""

import itertools
import os
import random
import re
import time
from dataclasses import dataclass, field

import pulsar
import pytest
from playwright.sync_api import expect

from controls import column, link, region
from harness.polling import LIMIT_MS, LIMIT_SECONDS, eventually
from publishing import admin, make_partitions

FIRST_SEED = int(os.environ.get("VELA_TEST_FIGURES_SEED", 9))
ROUNDS = int(os.environ.get("VELA_TEST_FIGURES_ROUNDS", 1))
MIB = 1 << 20
UNITS = {"": 1, "B": 1, "KiB": 1 << 10, "MiB": MIB, "s": 1, "min": 60}
TYPES = {"Exclusive": "Exclusive", "Failover": "Failover", "Shared": "Shared", "KeyShared": "Key_Shared"}
# A topic or partition is idle as soon as it has no client.
UNLOADING = [["--fault-unload-topics=true"]]


@dataclass
class Estimate:
    """A figure that is either exact, or marked as an estimate and within `bounds`."""

    exact: int
    bounds: tuple[int, int]


@dataclass
class Subscription:
    name: str
    #: The number of acknowledged batches at the start of each partition.
    done: list[int]
    #: The type of its consumer, if that stays connected.
    kind: str | None


@dataclass
class Topic:
    name: str
    partitions: int
    #: The sizes of the batches in each partition.
    batches: list[list[int]]
    payload: int
    #: The partitions whose producer stays connected.
    loaded: list[int]
    subscriptions: list[Subscription] = field(default_factory=list)

    @property
    def parts(self):
        return range(len(self.batches))

    @property
    def consumers(self):
        return [each for each in self.subscriptions if each.kind]

    def part(self, index):
        return f"{self.name}-partition-{index}" if self.partitions else self.name

    def backlog(self, subscriptions, parts=None):
        return sum(sum(self.batches[part][each.done[part]:]) for each in subscriptions for part in parts or self.parts)

    def unacked(self, subscriptions, parts=None):
        """Only Shared and Key_Shared subscriptions know the size of each delivered batch."""
        def bounds(each):
            entries = sum(len(self.batches[part]) - each.done[part] for part in parts or self.parts)
            return self.backlog([each], parts) if "Shared" in each.kind else (entries, entries * max(map(max, self.batches)))

        held = [each for each in subscriptions if each.kind]
        return Estimate(self.backlog(held, parts), total(map(bounds, held)))

    def stored(self, parts=None):
        """The least and the most bytes: the payloads, with the headers of messages and of entries."""
        sizes = [size for part in parts or self.parts for size in self.batches[part]]
        return sum(sizes) * self.payload, sum(sizes) * (self.payload + 20) + 100 * len(sizes)


def draw(rng):
    """Topics that are in use, idle, and partly idle, in two namespaces."""
    topics = []
    for number, use in enumerate(["used", "used", "used", "idle", "idle", "partly"]):
        partitions = rng.choice([2, 3] if use == "partly" else [0, 0, 1, 3])
        largest = rng.choice([1, 8, 8])
        batches = [[rng.randint(1, largest) for _ in range(rng.randint(1, 8))] for _ in range(partitions or 1)]
        loaded = {"used": list(range(len(batches))), "idle": [], "partly": [rng.randrange(len(batches))]}[use]
        topic = Topic(f"public/{rng.choice(['default', 'other'])}/t{number}", partitions, batches, rng.choice([200, 200, 90_000]), loaded)
        topic.subscriptions.append(Subscription("archive", [0] * len(batches), None))
        for name in "ab"[:rng.randint(use == "used", 2)]:
            kind = rng.choice([*TYPES, *TYPES, None]) if use == "used" else None
            topic.subscriptions.append(Subscription(name, [rng.randint(0, len(each)) for each in batches], kind))
        topics.append(topic)
    return sorted(topics, key=lambda it: it.name)


def write(broker, client, topic):
    """Returns the clients that stay connected."""
    if topic.partitions:
        make_partitions(broker, f"persistent://{topic.name}", topic.partitions)
    consumers = [
        client.subscribe(topic.name, each.name, getattr(pulsar.ConsumerType, each.kind or "Shared"), consumer_name=f"of-{each.name}")
        for each in topic.subscriptions
    ]
    producers = [
        client.create_producer(topic.part(part), batching_enabled=True, batching_max_publish_delay_ms=LIMIT_MS,
                               batching_max_allowed_size_in_bytes=MIB, producer_name=f"to-{part}")
        for part in topic.parts
    ]
    for part, producer in enumerate(producers):
        for batch, size in enumerate(topic.batches[part]):
            for _ in range(size):
                producer.send_async(bytes([part, batch]).ljust(topic.payload), lambda *_: None)
            producer.flush()
    for each, consumer in zip(topic.subscriptions, consumers, strict=True):
        for _ in range(sum(map(sum, topic.batches))):
            message = consumer.receive(LIMIT_MS)
            if message.data()[1] < each.done[message.data()[0]]:
                consumer.acknowledge(message)
        if not each.kind:
            consumer.close()
    for part in set(topic.parts) - set(topic.loaded):
        producers[part].close()
    return consumers, producers


def agrees(text, truth, may_be_partial=False):
    """Whether a figure is true. `truth` is a number, or the least and the most that it can be."""
    if isinstance(truth, Estimate):
        return agrees(text[2:], truth.bounds) if text.startswith("≈") else agrees(text, truth.exact)
    least, most = truth if isinstance(truth, tuple) else (truth, truth)
    if text == "?":
        return may_be_partial
    if not (found := re.fullmatch(r"([≥≤]?)\s?([\d,.]+) ?(\w*)", text)):
        return False
    sign, digits, unit = found.groups()
    value = float(digits.replace(",", "")) * UNITS[unit]
    rounding = UNITS[unit] * (0.05 if "." in digits else 1 if unit in ("s", "min") else 0)
    if sign and not (may_be_partial and value):
        return False
    return (sign == "≥" or value >= least - rounding) and (sign == "≤" or value <= most + rounding)


def total(values):
    values = [each if isinstance(each, tuple) else (each, each) for each in values]
    return sum(least for least, _ in values), sum(most for _, most in values)


def await_table(scope, rows):
    """Waits until a table has just these rows. Each is `(figures by column, the columns that may be partial)`."""
    read = "rows => rows.map(row => Object.fromEntries([...row.cells].map(it => [it.dataset.label, it.innerText.trim()])))"

    def is_right(text, truth, may_be_partial):
        return text.startswith(truth) if isinstance(truth, str) else agrees(text, truth, may_be_partial)

    def mistakes():
        shown = scope.locator("tbody tr").evaluate_all(read)
        if len(shown) != len(rows):
            return [shown, rows]
        return [(cells, label, truth) for cells, (figures, partial) in zip(shown, rows, strict=True)
                for label, truth in figures.items() if not is_right(cells[label], truth, label in partial)]

    eventually(lambda: not mistakes(), mistakes, pause=0.1)


def await_tiles(page, topics):
    def shown():
        return [region(page, label).locator(".value").inner_text() for label in ("Published", "Delivered", "Backlog", "Stored")]

    def are_right():
        published, delivered, backlog, stored = (re.sub(r" (msg/s|messages?)$", "", it.strip()) for it in shown())
        figures = figures_of(topics)
        is_quiet = published == delivered == "0"
        return is_quiet and agrees(stored, figures["Stored"]) and agrees(backlog, figures["Backlog"], is_idle(topics))

    eventually(are_right, lambda: (shown(), figures_of(topics)), pause=0.1)
    unacked = re.search(r"((≈\s)?\d+) unacked", region(page, "Backlog").inner_text())[1]
    assert agrees(unacked, figures_of(topics)["Unacked"]), (unacked, topics)


def is_idle(topics):
    return any(len(each.loaded) < len(each.parts) for each in topics)


def figures_of(topics):
    held = [it.unacked(it.subscriptions) for it in topics]
    unacked = Estimate(sum(it.exact for it in held), total(it.bounds for it in held))
    return {
        "In/s": 0, "Out/s": 0, "Stored": total(it.stored() for it in topics), "Oldest": (0, 10 * LIMIT_SECONDS),
        "Backlog": sum(it.backlog(it.subscriptions) for it in topics), "Unacked": unacked,
        "Producers": sum(bool(it.loaded) for it in topics), "Consumers": sum(len(it.consumers) for it in topics),
        "Subs": sum(len(it.subscriptions) for it in topics),
    }


def row_of(topics, **names):
    return figures_of(topics) | names, ("Backlog", "Oldest", "Subs", *(["Stored"] if "Topic" in names else [])) if is_idle(topics) else ()


def check_lists(page, topics):
    listed = [it for it in topics if it.loaded or it.partitions]
    page.goto("/#/topics")
    await_table(page, [row_of([it], Topic=it.name) for it in listed])
    expect(page.locator(".heading")).to_contain_text("6 topics")
    idle = len(topics) - len(listed)
    expect(page.get_by_text("Not listed")).to_have_text([re.compile(f"^Not listed: {idle} idle topic")] if idle else [])

    page.goto("/#/namespaces?tenant=public")
    groups = {name: [it for it in topics if it.name.startswith(name)] for name in ("public/default", "public/functions", "public/other")}
    empty = {"Topics": 0, "Stored": 0}, ()
    await_table(page, [row_of(own, Namespace=name, Topics=len(own)) if own else empty for name, own in groups.items()])
    page.goto("/#/tenants")
    of_all = figures_of(topics)
    tenant = {"Tenant": "public", "Topics": 6, "Backlog": of_all["Backlog"], "Stored": of_all["Stored"]}
    await_table(page, [(tenant, ["Backlog"]), ({"Tenant": "pulsar", "Stored": 0}, ())])

    page.goto("/#/subscriptions?sort=name")
    await_table(page, [
        ({"Subscription": each.name, "Topic": it.name, "Backlog": it.backlog([each]), "Consumers": int(bool(each.kind)), "Out/s": 0,
          "Unacked": it.unacked([each])}, ["Backlog"] if is_idle([it]) else [])
        for it in topics if it.loaded for each in sorted(it.subscriptions, key=lambda each: each.name)])

    page.goto("/#/")
    await_tiles(page, topics)
    expect(region(page, "Stored")).to_contain_text("in 6 topics")
    expect(page.locator(".heading")).to_contain_text(re.compile(rf"{of_all['Producers']}\sproducers.*{of_all['Consumers']}\sconsumer"))


def check_disk(page, topics):
    def sized(topic):
        return [part for part in topic.parts if part in topic.loaded or topic.stored([part])[0] >= MIB]

    page.goto("/#/disk")
    largest = region(page, "Largest topics")
    expect(column(largest, "Topic")).to_have_count(sum(bool(sized(it)) for it in topics))
    order = [next(it for it in topics if text.startswith(it.name)) for text in column(largest, "Topic").all_inner_texts()]
    await_table(largest, [({"Stored": it.stored()}, ["Stored"] if len(sized(it)) < len(it.parts) else []) for it in order])
    sizes = [it.stored(sized(it)) for it in order]
    assert all(most >= least for (_, most), (least, _) in itertools.pairwise(sizes)), "the largest comes first"


def check_topic(page, topic):
    page.goto(f"/#/topic?name={topic.name}")
    expect(page.get_by_role("heading", level=1)).to_have_text(topic.name.split("/")[2])
    messages = sum(map(sum, topic.batches))
    await_table(region(page, "Subscriptions"), [
        ({"Subscription": each.name, "Backlog": topic.backlog([each]), "Unacked": topic.unacked([each]), "Delayed": 0,
          "Consumers": int(bool(each.kind))} | ({"Type": TYPES[each.kind]} if each.kind else {}), ["Backlog"] if is_idle([topic]) else [])
        for each in sorted(topic.subscriptions, key=lambda each: each.name)])
    await_table(region(page, "Consumers"), [
        ({"Consumer": f"of-{each.name}", "Delivered": messages, "Unacked": topic.unacked([each]),
          "Permits": 1000 * len(topic.parts) - messages}, ()) for each in topic.consumers])
    if topic.partitions and not is_idle([topic]):
        await_table(region(page, "Partitions"), [
            ({"Partition": f"Partition {part}", "Backlog": topic.backlog(topic.subscriptions, [part]), "Stored": topic.stored([part]),
              "Unacked": topic.unacked(topic.consumers, [part]), "Producers": 1, "Consumers": len(topic.consumers)}, ())
            for part in topic.parts])
    stored = region(page, "Stored").locator(".value").inner_text().strip()
    assert agrees(stored, topic.stored()), (stored, topic)


@pytest.mark.parametrize("arguments", UNLOADING)
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + ROUNDS))
def test_every_figure_is_true_or_marked_as_partial(page, broker, client, seed):
    assert admin(broker, "PUT", "/admin/v2/namespaces/public/other")[0] == 204
    topics = draw(random.Random(seed))
    connected = [write(broker, client, each) for each in topics]
    check_lists(page, topics)
    check_disk(page, topics)
    for topic in topics:
        check_topic(page, topic)
    del connected


@pytest.mark.parametrize("arguments", UNLOADING)
def test_the_disk_shows_idle_topics_and_partitions_with_their_whole_size(page, broker, client, look):
    one = Subscription("archive", [0] * 3, None)
    topics = [Topic("public/default/big", 0, [[1] * 8], MIB, []), Topic("public/default/wide", 3, [[1, 1]] * 3, MIB, [1]),
              Topic("public/default/small", 0, [[1]], 100, [])]
    for topic in topics:
        topic.subscriptions.append(one)
    connected = [write(broker, client, each) for each in topics]
    page.goto("/#/disk")
    largest = region(page, "Largest topics")
    expect(column(largest, "Topic")).to_contain_text(["big", "wide 3 partitions"])
    expect(column(largest, "Stored")).to_have_text(["8.0 MiB", "6.0 MiB"])
    expect(column(largest, "In backlogs")).to_have_text(["?", "≥ 2.0 MiB"])
    expect(largest).to_contain_text("included only if they store at least 1 MiB")
    expect(region(page, "Stored")).to_contain_text("in 3 topics")
    look("disk-idle")
    link(page, "Topics").click()
    expect(column(page, "Stored")).to_have_text(["≥ 2.0 MiB"])
    expect(page.get_by_text("Not listed: 2 idle topics")).to_be_visible()
    look("topics-idle")

    # A topic whose partitions are all idle is on no first page of the list by size.
    for number in range(50):
        make_partitions(broker, f"persistent://public/default/a{number}", 1)
    _, producers = connected[1]
    producers[1].close()
    expect(page.get_by_text("1–50 of 51")).to_be_visible()
    link(page, "Disk").click()
    expect(column(largest, "In backlogs")).to_have_text(["?", "?"])
    expect(column(largest, "Stored")).to_have_text(["8.0 MiB", "6.0 MiB"])


def test_what_an_exclusive_consumer_holds_is_unacknowledged(page, client):
    consumer = client.subscribe("orders", "billing", receiver_queue_size=2000)
    producer = client.create_producer("orders", batching_enabled=True, block_if_queue_full=True)
    for _ in range(1680):
        producer.send_async(b"x", lambda *_: None)
    producer.flush()
    consumer.receive(LIMIT_MS)
    page.goto("/")
    expect(region(page, "Backlog")).to_contain_text("1,680 unacked")
    column(page, "Topic").get_by_role("link").click()
    expect(column(page, "Unacked")).to_have_text(["1,680"] * 2)


def test_a_finding_has_the_backlog_of_the_table_and_names_the_producer_at_the_quota(page, broker, client):
    topic = Topic("public/default/orders", 0, [[50] * 24 + [34]], 10, [0], [Subscription("archive", [0], None)])
    connected = write(broker, client, topic)
    page.goto("/#/topic?name=orders")
    expect(column(page, "Backlog")).to_have_text("1,234")
    expect(region(page, "What is waiting")).to_contain_text(re.compile("backlog of 1,?234 messages"))
    quota = {"limitSize": 1, "policy": "producer_request_hold"}
    assert admin(broker, "POST", "/admin/v2/namespaces/public/default/backlogQuota", quota)[0] == 204
    assert admin(broker, "GET", "/admin/v2/brokers/backlog-quota-check")[0] == 204
    expect(region(page, "What is waiting").get_by_role("listitem").filter(has_text="Producer to-0")).to_contain_text("quota")
    del connected


def test_a_rate_that_is_not_measured_yet_is_not_zero(page, client):
    client.subscribe("orders", "billing", message_listener=lambda own, it: own.acknowledge(it))
    producer = client.create_producer("orders")
    # Whatever the page ever shows as a rate.
    page.add_init_script("""
        window.rates = new Set();
        const places = '[aria-label=Published] .value, [aria-label=Delivered] .value, section:not([aria-label=Cores]) td[data-label*="/s"]';
        new MutationObserver(() => document.querySelectorAll(places).forEach(it => rates.add(it.textContent.split(" ")[0])))
            .observe(document, { subtree: true, childList: true, characterData: true });
    """)

    def is_measured():
        for _ in range(10):
            producer.send(b"x")
            time.sleep(0.005)
        return re.match("[1-9]", region(page, "Published").locator(".value").inner_text())

    for address in "/", "/#/topic?name=orders":
        producer.send(b"x")
        page.goto(address)
        expect(region(page, "Published")).to_contain_text("measuring")
        eventually(is_measured)
    assert "?" in page.evaluate("[...rates]") and "0" not in page.evaluate("[...rates]")
