"""The WebSocket API."""

import json

from helpers.raw_websocket import TEXT, WebSocket, encoded, frame, payload_of
from helpers.web_port import WebPort, path_of

from .messages import QUEUE, numbers
from .operation import Interface, Trial, expect

operation = Interface("websocket")
#: Messages that a client sends before it reads their responses.
WINDOW = QUEUE // 2


def web(t: Trial) -> WebPort:
    port = WebPort(t.site.broker)
    t.stack.callback(port.close)
    return port


def text(message: object) -> bytes:
    return frame(TEXT, json.dumps(message).encode())


def texts(socket: WebSocket, count: int) -> list[bytes]:
    return [socket.next_frame()[1] for _ in range(count)]


def time_producing(t: Trial, window: int) -> None:
    topic, answers = t.topic(), []
    socket = web(t).producer(topic)
    frames = [text({"payload": encoded(t.messages.payload(n)), "key": t.messages.key(n)}) for n in range(t.n)]
    with t.timed():
        for first in range(0, t.n, window):
            socket.socket.sendall(b"".join(part := frames[first:first + window]))
            answers += texts(socket, len(part))
    expect({json.loads(each)["result"] for each in answers}, {"ok"}, "the results")
    t.expect_backlog(topic, t.n)


def time_receiving(t: Trial, path: str) -> None:
    """Opens the socket, and answers each delivery with its id."""
    port = web(t)
    got: list[dict[str, str]] = []
    with t.timed():
        socket = port.open(path_of(path))
        while len(got) < t.n:
            part = json.loads(b"[%b]" % b",".join(texts(socket, min(WINDOW, t.n - len(got)))))
            socket.socket.sendall(b"".join(frame(TEXT, b'{"messageId":"%b"}' % each["messageId"].encode()) for each in part))
            got += part
    expect(numbers(map(payload_of, got)), list(range(t.n)), "the messages")


@operation(10)
def open_producers(t: Trial) -> None:
    """n sockets, each for one message"""
    topic, port = t.topic(), web(t)
    with t.timed():
        for number in range(t.n):
            socket = port.producer(topic)
            socket.publish(t.messages.payload(number))
            socket.socket.close()
    t.expect_backlog(topic, t.n)


@operation(20)
def produce_one_by_one(t: Trial) -> None:
    """n messages, each after the response to the last"""
    time_producing(t, 1)


@operation(500)
def produce(t: Trial) -> None:
    """n messages"""
    time_producing(t, WINDOW)


@operation(500)
def consume(t: Trial) -> None:
    """a backlog of n messages, with acknowledgments"""
    topic = t.filled()
    time_receiving(t, f"v2/consumer/{topic}/s")
    t.expect_backlog(topic, 0)


@operation(500)
def consume_compressed(t: Trial) -> None:
    """the same in compressed batches, which the broker unpacks"""
    time_receiving(t, f"v2/consumer/{t.filled(t.messages.batches(t.n, is_compressed=True))}/s")


@operation(500)
def read(t: Trial) -> None:
    """a reader gets n messages from the start"""
    time_receiving(t, f"v2/reader/{t.filled()}?messageId=earliest")
