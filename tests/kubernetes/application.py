"""An application with the official Python client, which sends to topics on all brokers and consumes from them."""

import itertools
import threading
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pulsar

from harness.polling import eventually

TOPICS = [f"orders-{number}" for number in range(16)]


class Application:
    """Runs until `stack` is closed. It reads `token` for each connection."""

    def __init__(self, url: str, authority: Path, token: Path, stack: ExitStack) -> None:
        client = pulsar.Client(url, pulsar.AuthenticationToken(lambda: token.read_text().strip()), tls_validate_hostname=True,
                               tls_trust_certs_file_path=str(authority),
                               logger=pulsar.FileLogger(pulsar.LoggerLevel.Info, str(token.with_name("application.log"))))
        stack.callback(client.close)
        self._sent = 0
        self._results: dict[int, pulsar.Result] = {}
        self._received: set[int] = set()
        self._consumers = [client.subscribe(topic, "billing", message_listener=self._receive) for topic in TOPICS]
        # The timeout outlasts the outage of the bucket, which the default of 30 s would not.
        self._producers = [client.create_producer(topic, send_timeout_millis=120_000) for topic in TOPICS]
        self._ended = threading.Event()
        sender = threading.Thread(target=self._send)
        sender.start()
        stack.callback(sender.join)
        stack.callback(self._ended.set)

    def check(self) -> None:
        """Each message so far, and a further one on each topic, is confirmed and received."""
        due = set(range(self._sent + len(TOPICS)))
        eventually(lambda: due <= set(self._results), "all sends are answered", 150, pause=0.1)
        assert set(self._results.copy().values()) == {pulsar.Result.Ok}
        eventually(lambda: due <= self._received, lambda: f"{len(due - self._received)} more messages arrive", 150, pause=0.1)

    def _send(self) -> None:
        for producer in itertools.cycle(self._producers):
            if self._ended.wait(0.02):
                return
            producer.send_async(b"%d" % self._sent, partial(self._answered, self._sent))
            self._sent += 1

    def _answered(self, number: int, result: pulsar.Result, _: object) -> None:
        self._results[number] = result

    def _receive(self, consumer: pulsar.Consumer, message: pulsar.Message) -> None:
        self._received.add(int(message.data()))
        consumer.acknowledge(message)
