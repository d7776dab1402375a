package conformance;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assumptions.assumeFalse;

import java.util.List;
import java.util.Map;
import org.apache.pulsar.client.api.Consumer;
import org.apache.pulsar.client.api.Message;
import org.apache.pulsar.client.api.Producer;
import org.apache.pulsar.client.api.SubscriptionMode;
import org.apache.pulsar.client.api.SubscriptionType;
import org.apache.pulsar.client.api.transaction.Transaction;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** Selectors on one batch of six messages. */
class SelectorSuite extends TransactionScenario {
    private static final Map<String, String> EVEN = Map.of("jms.filtering", "true", "jms.selector", "n % 2 = 0");

    @BeforeEach
    void useOwnBroker() throws Exception {
        assumeFalse(UnderTest.EXTERNAL, "needs a broker with selectors");
        ownBroker(Broker.freePort(), "--entry-filter-names=jms");
    }

    private Consumer<byte[]> worker(Map<String, String> properties) throws Exception {
        return consumer(it -> it.subscriptionType(SubscriptionType.Shared).subscriptionMode(SubscriptionMode.NonDurable).properties(properties));
    }

    private void sendBatch() throws Exception {
        Producer<byte[]> producer = producer(batching(6));
        for (int n = 0; n < 6; n++) {
            producer.newMessage().property("n", String.valueOf(n)).value(bytes(n)).sendAsync();
        }
        producer.flush();
    }

    @Test
    void aNonDurableSubscriptionAbortsAndCommitsItsPartOfABatch() throws Exception {
        Consumer<byte[]> even = worker(EVEN);
        sendBatch();
        for (boolean commits : List.of(false, true)) {
            List<Message<byte[]>> messages = receive(even, 3);
            assertEquals(List.of("0", "2", "4"), texts(messages));
            Transaction transaction = begin();
            for (Message<byte[]> message : messages) {
                done(even.acknowledgeAsync(message.getMessageId(), transaction));
            }
            done(commits ? transaction.commit() : transaction.abort());
        }
        comes(worker(Map.of("role", "any")), "1", "3", "5");
    }

    @Test
    void aSeekAndACumulativeAcknowledgmentMeanTheSelectedMessages() throws Exception {
        Consumer<byte[]> consumer = consumer(it -> it.subscriptionProperties(EVEN).startMessageIdInclusive().isAckReceiptEnabled(true));
        sendBatch();
        consumer.seek(receive(consumer, 3).get(1).getMessageId());
        List<Message<byte[]>> again = receive(consumer, 2);
        assertEquals(List.of("2", "4"), texts(again));
        consumer.acknowledgeCumulative(again.get(1));
        assertEquals(0, backlog());
    }
}
