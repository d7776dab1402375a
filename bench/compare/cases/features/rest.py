"""REST produce."""

import json

from .operation import Interface, Trial, expect

operation = Interface("rest")


def time_requests(t: Trial, per_request: int, partitions: int = 0) -> None:
    topic = t.topic(partitions)
    messages = [{"payload": t.messages.payload(n).decode(), "key": t.messages.key(n)} for n in range(per_request)]
    body = json.dumps({"messages": messages}).encode()
    # The first request registers the schema, and Pulsar looks the topic up.
    t.http.ask("POST", f"/topics/{topic}", body)
    with t.timed():
        answers = [t.http.ask("POST", f"/topics/{topic}", body) for _ in range(t.n)]
    codes = [result["errorCode"] for answer in answers for result in json.loads(answer)["messagePublishResults"]]
    expect(codes, [0] * t.n * per_request, "the error codes")
    t.expect_backlog(topic, (t.n + 1) * per_request, "partitioned-stats" if partitions else "stats")


@operation(20)
def produce_one_by_one(t: Trial) -> None:
    """n requests with one message each, on one connection"""
    time_requests(t, 1)


@operation(5)
def produce_many(t: Trial) -> None:
    """n requests with about 100 messages each"""
    time_requests(t, t.draw.randint(70, 130))


@operation(5)
def produce_partitioned(t: Trial) -> None:
    """the same to a topic with several partitions"""
    time_requests(t, t.draw.randint(70, 130), t.draw.randint(4, 8))
