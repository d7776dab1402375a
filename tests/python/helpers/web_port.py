"""Calls to a broker's web port, for the tests of WebSocket, REST produce and the routes of consoles."""

import http.client
import json
from typing import Any

from harness.polling import LIMIT_SECONDS
from helpers.raw_websocket import Refused, WebSocket


def path_of(topic: str) -> str:
    return topic.replace("://", "/")


class WebPort:
    """The sockets that it opens are closed by `close`."""

    def __init__(self, broker: Any) -> None:
        self.broker = broker
        self.sockets: list[WebSocket] = []

    def call(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        """The status, and the JSON or the text of the answer. A body of bytes is sent as it is."""
        connection = http.client.HTTPConnection(self.broker.admin.removeprefix("http://"), timeout=LIMIT_SECONDS)
        try:
            data = body if body is None or isinstance(body, bytes) else json.dumps(body)
            connection.request(method, path, data, {"Content-Type": "application/json"})
            answer = connection.getresponse()
            text = answer.read().decode()
            return answer.status, json.loads(text) if text[:1] in ("{", "[") else text
        finally:
            connection.close()

    def admin(self, method: str, path: str, body: Any = None) -> Any:
        """A call below /admin/v2 that must succeed. The path may begin with the name of a topic."""
        status, answer = self.call(method, f"/admin/v2/{path_of(path)}", body)
        assert status < 300, (method, path, status, answer)
        return answer

    def open(self, path: str, **options: Any) -> WebSocket:
        self.sockets.append(WebSocket(f"{self.broker.admin}/ws/{path}", **options))
        return self.sockets[-1]

    def refusal(self, path: str, **options: Any) -> Refused:
        try:
            self.open(path, **options)
        except Refused as refused:
            return refused
        raise AssertionError(f"{path} was accepted")

    def producer(self, topic: str, query: str = "") -> WebSocket:
        return self.open(f"v2/producer/{path_of(topic)}?{query}")

    def consumer(self, topic: str, query: str = "", subscription: str = "s") -> WebSocket:
        return self.open(f"v2/consumer/{path_of(topic)}/{subscription}?{query}")

    def reader(self, topic: str, query: str = "") -> WebSocket:
        return self.open(f"v2/reader/{path_of(topic)}?{query}")

    def subscription(self, topic: str, kind: str = "stats") -> Any:
        return self.admin("GET", f"{topic}/{kind}")["subscriptions"]["s"]

    def close(self) -> None:
        for each in self.sockets:
            each.socket.close()
