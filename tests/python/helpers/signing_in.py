"""Whether a broker accepts a credential, on the binary port and on the web port."""

import ssl
import urllib.error
import urllib.parse
import urllib.request
from typing import Any

from harness.broker import Broker, BrokerProcess
from rawpulsar import RawConnection
from tokens import bearer


def status(broker: BrokerProcess, headers: dict[str, str] | None = None, path: str = "/admin/v2/clusters",
           tls: ssl.SSLContext | None = None, **options: Any) -> int:
    base = broker.admin_tls if tls else broker.admin
    request = urllib.request.Request(f"{base}{path}", headers=headers or {}, **options)
    try:
        with urllib.request.urlopen(request, timeout=60, context=tls) as answer:
            return answer.status
    except urllib.error.HTTPError as error:
        return error.code


def connect(broker: Broker, data: str, method: str = "token") -> str:
    """The name of the error that CONNECT gets, or CONNECTED."""
    with RawConnection(broker.host, broker.port) as raw:
        raw.send("CONNECT", client_version="raw", auth_method_name=method, auth_data=data.encode())
        answer = raw.next()
        if answer.type == "ERROR":
            raw.expect_closed()
        return answer.get("error", answer.type)


def accepts(broker: BrokerProcess, token: str) -> bool:
    """Whether both ports accept a token. They must agree."""
    answers = connect(broker, token), status(broker, bearer(token))
    assert answers in [("CONNECTED", 200), ("AuthenticationError", 401)]
    return answers[1] == 200
