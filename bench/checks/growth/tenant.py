"""The clients of one tenant."""

import http.client
import json
import re
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any
from urllib.parse import urlparse

from compare.pipeline import TYPE_AT, Pipeline, Refused
from compare.processes import Unable
from harness.broker import Broker
from helpers import raw_websocket
from rawpulsar import wire
from rawpulsar.connection import Frame
from rawpulsar.frames import command_frame
from stored_data.stored_packages import FORM
from tokens import SecretKey, bearer

SUPER_USER = "super"
#: The rest of an answer is not read: with long names a scrape has gigabytes.
ANSWER_BYTES = 1 << 20
DAY_MS = 86_400_000
#: The statuses with which the broker says that a bound is reached. Any other error is a fault of the row or of the broker.
REFUSALS = (412, 413, 429, 503)


def answered(status: int, text: str, route: str) -> Unable:
    return Refused(f"{status} {text}") if status in REFUSALS else Unable(f"{route}: {status} {text[-300:]}")


class Tenant:
    """Its role has its name and is its admin. `used` has the commands that it has sent and the routes that it has called.

    A route is a method and a path after /admin/v2/, as `coverage.short` writes it."""

    def __init__(self, broker: Broker, key: SecretKey, name: str, patience: float) -> None:
        self.name, self.patience = name, patience
        self.used: set[str] = set()
        self._broker, self._tokens = broker, {role: key.token(role) for role in (name, SUPER_USER)}
        self._connections = ExitStack()
        self._web: http.client.HTTPConnection | None = None
        self._uses: list[Callable[[], object]] = []
        self._undo: list[Callable[[], object]] = []

    def furnish(self) -> None:
        self.call("PUT tenants/{tenant}", {"adminRoles": [self.name], "allowedClusters": ["standalone"]}, role=SUPER_USER)
        self.call("PUT NAMESPACE")
        self.call("PUT TOPIC")
        self.used.clear()

    def topic(self, name: object = "t", domain: str = "persistent") -> str:
        return f"{domain}://{self.name}/n/{name}"

    def connect(self, client_version: str = "growth") -> Pipeline:
        """Stays open until `disconnect`, unless the caller closes it."""
        self.used.add("CONNECT")
        return self._connections.enter_context(Pipeline(self._broker, self._tokens[self.name], self.patience, client_version))

    def ask(self, link: Pipeline, commands: Sequence[bytes], answers: int | None = None) -> list[bytes]:
        self.used.update(wire.COMMAND_BY_NUMBER[kind][0] for kind in {command[4 + TYPE_AT] for command in commands})
        return link.exchange(b"".join(commands), len(commands) if answers is None else answers)

    def begin(self, link: Pipeline, coordinator: int) -> dict[str, int]:
        """The fields that name a new transaction."""
        answer = Frame(self.ask(link, [command_frame("NEW_TXN", request_id=1, txn_ttl_millis=DAY_MS, tc_id=coordinator % 16)])[0])
        return {name: answer[name] for name in ("txnid_most_bits", "txnid_least_bits")}

    def _new_web(self, timeout: float) -> http.client.HTTPConnection:
        return http.client.HTTPConnection(self._broker.host, urlparse(self._broker.admin).port, timeout=timeout)

    def _path(self, route: str, parts: dict[str, object]) -> str:
        self.used.add(route.partition("?")[0])
        path = route.split()[1].replace("NAMESPACE", "namespaces/{tenant}/{namespace}").replace("TOPIC", "{domain}/NAME")
        path = re.sub(r"^(?!/)", "/admin/v2/", path.replace("NAME", "{tenant}/{namespace}/{topic}"))
        return path.format_map({"domain": "persistent", "tenant": self.name, "namespace": "n", "topic": "t", **parts})

    def call(self, route: str, body: object = None, /, role: str = "", **parts: Any) -> Any:
        """The JSON answer. `parts` are the parameters of the path. A body of bytes is a form. What is to be deleted may be missing."""
        if not self._web:
            self._web = self._new_web(120)
        headers = {"Content-Type": "application/json", **bearer(self._tokens[role or self.name])}
        path = self._path(route, {"role": parts.get("grantee"), **parts})
        sent = body if isinstance(body, bytes | None) else json.dumps(body).encode()
        try:
            self._web.request(route.split()[0], path, sent, headers | FORM if isinstance(body, bytes) else headers)
            answer = self._web.getresponse()
            text = answer.read(ANSWER_BYTES).decode()
            if not answer.isclosed():
                self._web.close()
        except OSError:
            self._web.close()
            raise
        if answer.status >= 300 and not (answer.status == 404 and route.startswith("DELETE")):
            raise answered(answer.status, text, route)
        return json.loads(text) if text.startswith(("{", "[")) else text

    def leave_unread(self, route: str, **parts: object) -> None:
        """Asks on a new connection, and reads only the head of the answer."""
        web = self._new_web(self.patience)
        self._connections.callback(web.close)
        web.request("GET", self._path(route, parts), headers=bearer(self._tokens[self.name]))
        answer = self._connections.enter_context(web.getresponse())
        if answer.status != 200:
            raise answered(answer.status, answer.read().decode(), route)

    def websocket(self, route: str, **parts: object) -> raw_websocket.WebSocket:
        try:
            peer = raw_websocket.WebSocket(self._broker.admin + self._path(route, parts), bearer(self._tokens[self.name]))
        except raw_websocket.Refused as refusal:
            raise answered(refusal.status, refusal.text, route) from None
        self._connections.callback(peer.socket.close)
        peer.socket.settimeout(self.patience)
        return peer

    def undo_by(self, route: str, **parts: Any) -> None:
        """Notes the super user's call that frees what is not in the tenant's namespaces."""
        self._undo.append(lambda: self.call(route, role=SUPER_USER, **parts))

    def use_later(self, use: Callable[[], object]) -> None:
        """Notes what to do with the things of a step once all steps are made."""
        self._uses.append(use)

    def use_all(self) -> None:
        while self._uses:
            self._uses.pop()()

    def disconnect(self) -> None:
        self._connections.close()
        if self._web:
            self._web.close()
            self._web = None

    def delete_all(self) -> None:
        """No step is tried twice: what frees memory must not be refused."""
        while self._undo:
            self._undo.pop()()
        if "NEW_TXN" in self.used:
            self.call(f"POST /admin/v3/transactions/abortTransactions?role={self.name}", role=SUPER_USER)
        for name in self.call("GET namespaces/{tenant}"):
            self.call("DELETE NAMESPACE?force=true", namespace=name.split("/")[1])
