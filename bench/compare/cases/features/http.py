"""HTTP requests on a connection that stays open, as those of an admin client do."""

import json
from http.client import HTTPConnection
from typing import Any

from harness.broker import Broker
from harness.polling import LIMIT_SECONDS
from helpers.web_port import path_of

from ...processes import Unable


class Http:
    def __init__(self, broker: Broker) -> None:
        self._connection = HTTPConnection(broker.admin.removeprefix("http://"), timeout=LIMIT_SECONDS)

    def close(self) -> None:
        """The next request connects again."""
        self._connection.close()

    def reconnect(self) -> None:
        """The server may have closed a connection that was idle."""
        self.close()
        self._connection.connect()

    def ask(self, method: str, path: str, body: object = None) -> bytes:
        """The body of an answer that must be a success. A relative path is below /admin/v2, and may begin with the name of a topic."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        target = path_of(path if path[0] == "/" else f"/admin/v2/{path}")
        self._connection.request(method, target, data, {"Content-Type": "application/json"})
        answer = self._connection.getresponse()
        text = answer.read()
        if answer.status >= 300:
            raise Unable(f"{method} {path} got {answer.status}: {text[:300]!r}")
        return text

    def json(self, method: str, path: str, body: object = None) -> Any:
        return json.loads(self.ask(method, path, body) or "null")

    def get(self, path: str) -> Any:
        return self.json("GET", path)
