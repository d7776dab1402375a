package conformance;

import java.time.Duration;
import org.apache.pulsar.client.api.v5.Message;
import org.apache.pulsar.client.api.v5.MessageId;
import org.apache.pulsar.client.api.v5.PulsarClientException;
import org.apache.pulsar.client.api.v5.StreamConsumer;

/**
 * A stream consumer that repeats its last acknowledgment while idle, as docs/scalable-topics.md advises.
 *
 * <p>The client can deliver a segment's messages before that segment is in its table of consumers, and drops their acknowledgments.
 * It ignores the repeat of one that it has sent, until the segment is opened or delivered anew. So the broker must still renew a
 * sealed segment whose acknowledgment was lost.
 */
final class V5Stream {
    private static final Duration IDLE = Duration.ofSeconds(2);

    private final StreamConsumer<String> consumer;
    private MessageId last;
    private long lastNanos;

    V5Stream(StreamConsumer<String> consumer) {
        this.consumer = consumer;
    }

    Message<String> receive(Duration limit) throws PulsarClientException {
        Message<String> message = consumer.receive(limit);
        if (message == null && last != null && System.nanoTime() - lastNanos > IDLE.toNanos()) {
            acknowledge(last);
        }
        return message;
    }

    void acknowledge(MessageId id) {
        consumer.acknowledgeCumulative(id);
        last = id;
        lastNanos = System.nanoTime();
    }
}
