"""A short tick follows the latency of the log's writes."""

import re

import pytest

from harness.polling import eventually


@pytest.mark.restart
def test_slow_writes_stretch_a_tick_of_zero(make_broker, make_client):
    arguments = ["--tick-us", "0", "--fault-sync-delay-millis", "10", "--log-level", "debug"]
    broker = make_broker(cores=2, arguments=arguments).start()
    producer = make_client(broker.url).create_producer("persistent://public/default/slow")

    def is_stretched():
        producer.send(b"x")
        return re.search(r"the tick was adjusted to the write latency.*tick_us\W+[1-9]", broker.log())

    eventually(is_stretched)
