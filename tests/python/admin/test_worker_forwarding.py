"""Calls for functions, sources and sinks reach `functionWorkerWebServiceURL`. tests/functions has the real worker."""

import http.client
import http.server
import random
import ssl
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from certificates import Authority
from harness.broker import BrokerProcess
from harness.ports import free_port
from helpers.secured import secured_broker
from stored_data.stored_packages import MIB, Packages, web_connection

pytestmark = [pytest.mark.vela_only, pytest.mark.restart]
FLAG = "--function-worker-web-service-url"
FUNCTION = "/admin/v3/functions/public/default/f"
FILE = random.Random(1).randbytes(8 * MIB)


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 128
    url: str
    calls: list[tuple[str, str, http.client.HTTPMessage]]
    serve: Callable[["Call"], object]


class Call(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.server.calls.append((self.command, self.path, self.headers))
        self.server.serve(self)

    do_POST = do_PUT = do_DELETE = do_GET

    def body(self) -> bytes:
        if "Content-Length" in self.headers:
            return self.rfile.read(int(self.headers["Content-Length"]))
        chunks = []
        while not chunks or chunks[-1]:
            chunks.append(self.rfile.read(int(self.rfile.readline(), 16) + 2)[:-2])
        return b"".join(chunks)

    def answer(self, status: int, body: bytes = b"", **headers: object) -> None:
        self.send_response(status)
        for name, value in {"Content-Type": "application/json", "Content-Length": len(body), "Connection": "close", **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def echoing_worker(tls: ssl.SSLContext | None = None) -> Iterator[Server]:
    with Server(("127.0.0.1", 0), Call) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        server.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"
        server.calls, server.serve = [], lambda call: call.answer(200, call.body())
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


@pytest.fixture
def worker() -> Iterator[Server]:
    with echoing_worker() as server:
        yield server


@pytest.fixture
def front(make_broker: Callable[..., BrokerProcess], worker: Server) -> BrokerProcess:
    return make_broker(arguments=[FLAG, worker.url, "--memory-limit=128M"]).start()


def send(broker: BrokerProcess, method: str = "GET", path: str = FUNCTION,
         body: bytes | list[bytes] | None = None) -> tuple[int, bytes, http.client.HTTPMessage]:
    with closing(web_connection(broker)) as connection:
        connection.request(method, path, body)
        answer = connection.getresponse()
        return answer.status, answer.read(), answer.headers


def test_calls_and_large_bodies_pass_unchanged(front: BrokerProcess, worker: Server) -> None:
    calls = [("GET", "/admin/v2/worker/cluster"), ("GET", "/admin/v2/worker-stats/metrics"), ("DELETE", "/admin/v3/sink/t/n/a%20b?x=%2F"),
             ("PUT", "/admin/v3/source/t/n/s"), ("POST", "/admin/v3/sinks/t/n/s/restart")]
    assert [send(front, *call)[0] for call in calls] == [200] * 5
    assert send(front, path="/admin/v3/functions/%2E%2E/x")[0] == 400
    assert [call[:2] for call in worker.calls] == calls
    for body in FILE, [FILE[:5], FILE[5:]]:
        assert send(front, "POST", body=body)[:2] == (200, FILE)


def test_redirects_refusals_and_broken_answers_reach_the_client(front: BrokerProcess, worker: Server) -> None:
    worker.serve = lambda call: call.answer(307, Location=f"{worker.url}/other")
    status, _, headers = send(front)
    assert (status, headers["Location"], len(worker.calls)) == (307, f"{worker.url}/other", 1)

    answered = threading.Event()
    worker.serve = lambda call: (call.answer(401, b'"before the body"'), answered.wait(60))
    assert send(front, "POST", body=FILE * 4)[:2] == (401, b'"before the body"')
    answered.set()

    worker.serve = lambda call: call.answer(200, FILE, **{"Content-Length": len(FILE) + 1})
    with pytest.raises(http.client.IncompleteRead):
        send(front)


def test_the_worker_can_store_packages_while_many_calls_wait_for_it(front: BrokerProcess, worker: Server) -> None:
    worker.serve = lambda call: call.answer(*Packages(front).try_upload(f"f/{call.path.rpartition('/')[2]}", call.body()))
    with ThreadPoolExecutor(48) as pool:
        statuses = list(pool.map(lambda number: send(front, "POST", f"{FUNCTION}{number}", FILE[:100_000])[0], range(48)))
    assert statuses == [204] * 48


def test_the_worker_gets_only_the_credentials_of_the_caller(make_broker: Callable[..., BrokerProcess], tmp_path: Path) -> None:
    authority, tls = Authority(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*authority.issue("worker"))
    tls.load_verify_locations(authority.pem)
    tls.verify_mode = ssl.CERT_OPTIONAL
    own = [*authority.broker_arguments(), "--tls-require-trusted-client-cert-on-connect=true",
           "--broker-client-authentication-plugin=token", "--broker-client-authentication-parameters=token:own"]
    with echoing_worker(tls) as worker, secured_broker(make_broker, tmp_path, FLAG, worker.url, *own) as broker:
        worker.serve = lambda call: call.answer(200, repr(call.connection.getpeercert()).encode())
        assert [broker.call(role, "GET", FUNCTION)[0] for role in ("nobody", "wrong", "expired")] == [401] * 3
        assert broker.call("stranger", "DELETE", FUNCTION, headers={"Cookie": "c"}) == (200, b"None")
        ((_, _, headers),) = worker.calls
        assert (headers.get_all("Authorization"), headers["Cookie"]) == ([f"Bearer {broker.token('stranger')}"], None)
        assert 'admin call by="stranger"' in broker.process.log()


@pytest.mark.parametrize(("url", "status", "text"), [
    ("", 501, "set functionWorkerWebServiceURL"), ("127.0.0.1:{closed}", 502, "must be http://HOST:PORT"),
    ("http://127.0.0.1:{closed}", 502, "Connection refused"), ("http://127.0.0.1:{own}/", 508, "leads to a broker"),
])
def test_a_missing_worker_is_explained(make_broker: Callable[..., BrokerProcess], url: str, status: int, text: str) -> None:
    own = free_port()
    broker = make_broker(web_port=own, arguments=[FLAG, url.format(closed=free_port(), own=own)]).start()
    answer = send(broker, "POST", body=FILE[:1000])
    assert answer[0] == status and text in answer[1].decode(), answer
