"""What the random fault runs do to one broker of a cluster. A fault lasts within `with`."""

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager

from harness.cluster import ClusterBroker

#: A broker gives up a silent connection to the metadata store after 2 s. The fault runs' leases last as long.
SILENCE_NOTICED_SECONDS = 4


@contextmanager
def kill(broker: ClusterBroker) -> Iterator[None]:
    broker.kill()
    yield
    broker.start()


@contextmanager
def stop(broker: ClusterBroker) -> Iterator[None]:
    assert broker.stop() == 0, broker.log()
    yield
    broker.start()


@contextmanager
def pause(broker: ClusterBroker) -> Iterator[None]:
    broker.signal(signal.SIGSTOP)
    yield
    broker.signal(signal.SIGCONT)


@contextmanager
def cut_from_etcd(broker: ClusterBroker) -> Iterator[None]:
    broker.reach_etcd(False)
    yield
    broker.reach_etcd(True)


@contextmanager
def cut_from_the_bucket(broker: ClusterBroker) -> Iterator[None]:
    broker.proxy.hang()
    yield
    broker.proxy.come_back()


@contextmanager
def cut_from_both(broker: ClusterBroker) -> Iterator[None]:
    with cut_from_etcd(broker), cut_from_the_bucket(broker):
        yield


@contextmanager
def lose_answers(broker: ClusterBroker) -> Iterator[None]:
    broker.proxy.ambiguous, broker.proxy.stalled, broker.proxy.stall_seconds = 0.3, 0.2, 0.2
    yield
    broker.proxy.ambiguous = broker.proxy.stalled = 0


@contextmanager
def silence_connections(broker: ClusterBroker) -> Iterator[None]:
    """They stay silent: the broker has to make new ones. The fault lasts until the broker has renewed or lost its lease."""
    broker.proxy.silence()
    for relay in broker.relays:
        relay.silence()
    noticed = time.monotonic() + SILENCE_NOTICED_SECONDS
    yield
    time.sleep(max(0, noticed - time.monotonic()))


@contextmanager
def answer_404(broker: ClusterBroker) -> Iterator[None]:
    broker.proxy.not_found = 0.5
    yield
    broker.proxy.not_found = 0


@contextmanager
def throttle_the_bucket(broker: ClusterBroker) -> Iterator[None]:
    """The bucket answers some requests with 503 SlowDown."""
    broker.proxy.slowed_down = 0.3
    yield
    broker.proxy.slowed_down = 0


@contextmanager
def narrow_link(broker: ClusterBroker) -> Iterator[None]:
    """It carries half of what two topics of the load publish."""
    broker.proxy.bandwidth = 100_000
    yield
    broker.proxy.bandwidth = 0


@contextmanager
def late_answers(broker: ClusterBroker) -> Iterator[None]:
    broker.proxy.delay = 2
    for relay in broker.relays:
        relay.delay = 0.1
    yield
    broker.proxy.delay = 0
    for relay in broker.relays:
        relay.delay = 0


#: These may cost a broker its shards.
FAILURES = [kill, kill, pause, pause, cut_from_etcd, cut_from_the_bucket, cut_from_both, lose_answers, silence_connections, answer_404,
            throttle_the_bucket]
SLOWNESS = [narrow_link, late_answers]
