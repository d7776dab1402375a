package conformance;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.ArrayList;
import java.util.BitSet;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;
import org.apache.pulsar.client.api.v5.Message;
import org.apache.pulsar.client.api.v5.MessageId;
import org.apache.pulsar.client.api.v5.PulsarClientException;

/** What the consumers of one subscription have got. A message is a number, and those of a key were sent in ascending order. */
final class V5Deliveries {
    static final int KEYS = 64;

    interface Source {
        Message<String> receive(Duration limit) throws PulsarClientException;
    }

    private final String name;
    private final BitSet seen = new BitSet();
    /** The numbers in the order of their first deliveries. */
    private final List<Integer> firsts = new ArrayList<>();
    private final Set<Source> served = new HashSet<>();
    private final List<Integer> repeats = new ArrayList<>();
    private volatile Throwable fault;

    V5Deliveries(String name) {
        this.name = name;
    }

    static String key(int number) {
        return "key-" + number % KEYS;
    }

    /** The numbers from 0 up to `count`. */
    static BitSet below(int count) {
        BitSet numbers = new BitSet();
        numbers.set(0, count);
        return numbers;
    }

    /** A message is noted before it is acknowledged, so the order here holds across the members of a group. */
    AutoCloseable takeFrom(Source source, Consumer<MessageId> acknowledge) {
        AtomicBoolean running = new AtomicBoolean(true);
        Thread thread = new Thread(() -> {
            try {
                while (running.get()) {
                    Message<String> message = source.receive(Duration.ofMillis(100));
                    if (message != null) {
                        note(source, message);
                        acknowledge.accept(message.id());
                    }
                }
            } catch (Exception | AssertionError error) {
                fault = error;
            }
        }, name);
        thread.start();
        return () -> {
            running.set(false);
            thread.join();
        };
    }

    private synchronized void note(Source source, Message<String> message) {
        int number = Integer.parseInt(message.value());
        assertEquals(key(number), message.key().orElseThrow());
        served.add(source);
        if (seen.get(number)) {
            repeats.add(number);
        } else {
            seen.set(number);
            firsts.add(number);
        }
    }

    /** Waits for all these numbers, as long as further ones come. */
    void await(BitSet wanted) throws Exception {
        for (BitSet missing; !(missing = missing(wanted)).isEmpty();) {
            int count = missing.cardinality();
            String what = name + " lacks " + count + " messages: " + missing.stream().limit(20).boxed().toList();
            V5Scenario.await(() -> what, () -> missing(wanted).cardinality() < count);
        }
    }

    private synchronized BitSet missing(BitSet wanted) {
        if (fault != null) {
            throw new AssertionError("a consumer of " + name + " has failed", fault);
        }
        BitSet missing = (BitSet) wanted.clone();
        missing.andNot(seen);
        return missing;
    }

    /** Judges the first deliveries of these numbers. */
    synchronized void assertInOrder(BitSet among) {
        Map<String, Integer> last = new HashMap<>();
        for (int number : firsts) {
            if (among.get(number)) {
                Integer before = last.put(key(number), number);
                assertTrue(before == null || before < number, () -> name + " got " + number + " of " + key(number) + " after " + before);
            }
        }
    }

    void assertOnce(int count) throws Exception {
        await(below(count));
        synchronized (this) {
            assertEquals(count, firsts.size(), name + " got messages that were not sent");
            assertEquals(List.of(), repeats, name + " got messages twice");
        }
    }

    void assertOnceInOrder(int count) throws Exception {
        assertOnce(count);
        assertInOrder(below(count));
    }

    synchronized int repeats() {
        return repeats.size();
    }

    /** How many consumers have got a message. */
    synchronized int consumers() {
        return served.size();
    }
}
