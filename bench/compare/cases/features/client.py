"""The Rust client, as the program `vela-client`. It is the client of Pulsar too. Each time includes the start of the program."""

import json
import tempfile

from .operation import Interface, Trial, expect, partitions_of

operation = Interface("client")


def time_client(t: Trial, *words: str) -> None:
    """The program must report n messages."""
    with t.timed():
        output = t.execute(t.args.client, "--url", t.site.broker.url, "--json", "--quiet", *words)
    summary = json.loads(output.splitlines()[-1])["summary"]
    expect((summary["messages"], summary["failed"]), (t.n, 0), "the messages and the failures")


def time_producing(t: Trial, *flags: str) -> None:
    topic = t.topic()
    time_client(t, "produce", topic, f"--size={t.messages.size}", f"-n{t.n}", *flags)
    expect(t.http.get(f"{topic}/stats")["msgInCounter"], t.n, "the stored messages")


@operation(10_000)
def produce(t: Trial) -> None:
    """n messages in compressed batches"""
    time_producing(t, "--compression=lz4")


@operation(2000)
def produce_unbatched(t: Trial) -> None:
    """n messages"""
    time_producing(t, "--disable-batching")


@operation(2000)
def consume(t: Trial) -> None:
    """a backlog of n messages"""
    topic = t.filled()
    time_client(t, "consume", topic, "-s", "s", f"-n{t.n}", "--hide-content")
    t.expect_backlog(topic, 0)


def time_reading(t: Trial, limit: str) -> None:
    t.new_namespace()
    count = t.draw.randint(12, 20)
    topic = t.topic(count)
    t.filled(topic=partitions_of(topic, count)[-1])
    time_client(t, "read", topic, "-m", "earliest", "--hide-content", limit)


@operation(200)
def read_count(t: Trial) -> None:
    """`read -n` for n messages in the last of about 16 partitions"""
    time_reading(t, f"-n{t.n}")


@operation(200)
def read_until_end(t: Trial) -> None:
    """the same with `--until-end`"""
    time_reading(t, "--until-end")


@operation(1000)
def copy(t: Trial) -> None:
    """a topic with n messages and a subscription, to another namespace"""
    topic, source, broker = t.filled(), t.namespace, t.site.broker
    target, state = t.new_namespace(), t.stack.enter_context(tempfile.TemporaryDirectory(dir=t.args.dir))
    time_client(t, "copy", topic, f"--admin-url={broker.admin}", f"--to-admin-url={broker.admin}", f"--to-url={broker.url}",
                f"--to-namespace={target}", f"--state-dir={state}")
    t.expect_backlog(topic.replace(source, target), t.n)


@operation(200)
def replay(t: Trial) -> None:
    """n dead letters go back to their topic"""
    origin = t.topic()
    letters = t.filled(t.messages.singles(t.n, lambda _: {"properties": [{"key": "REAL_TOPIC", "value": origin}]}))
    time_client(t, "replay", letters, "-s", "s", "--yes", f"--admin-url={t.site.broker.admin}")
    t.expect_backlog(letters, 0)
