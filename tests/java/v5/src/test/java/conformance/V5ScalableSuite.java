package conformance;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.fasterxml.jackson.databind.JsonNode;
import java.time.Duration;
import java.util.BitSet;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import org.apache.pulsar.client.api.v5.Checkpoint;
import org.apache.pulsar.client.api.v5.CheckpointConsumer;
import org.apache.pulsar.client.api.v5.Message;
import org.apache.pulsar.client.api.v5.Producer;
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.PulsarClientException;
import org.apache.pulsar.client.api.v5.QueueConsumer;
import org.apache.pulsar.client.api.v5.StreamConsumer;
import org.apache.pulsar.client.api.v5.Transaction;
import org.apache.pulsar.client.api.v5.config.DeadLetterPolicy;
import org.apache.pulsar.client.api.v5.config.SubscriptionInitialPosition;
import org.apache.pulsar.client.api.v5.config.TransactionPolicy;
import org.apache.pulsar.client.api.v5.schema.Schema;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** The V5 API on scalable topics. */
class V5ScalableSuite extends V5ScalableScenario {
    private static final int KEYS = V5Deliveries.KEYS;

    public static class Order {
        public int id;
    }

    public static class Invoice {
        public String id;
    }

    private int sent;

    @Test
    void theFirstClientCreatesATopicOfOneSegment() throws Exception {
        assertEquals(404, ask("GET", "scalable/" + path(), "").statusCode());
        publish(0, 3);
        assertEquals(List.of(new Segment(0, 0, 65535)), layout().active());
        assertEquals(numbers(0, 3), values(queue(), 3));
    }

    /** The client makes a batch for each bucket of keys, so the sequence ids of its batches interleave. */
    @Test
    void deduplicationKeepsEveryMessageOfInterleavedBatches() throws Exception {
        create(1);
        admin("POST", "persistent/" + path() + "/deduplicationEnabled", "true");
        QueueConsumer<String> consumer = queue();
        Producer<String> producer = producer();
        List<String> numbers = numbers(0, 2000);
        var receipts = numbers.stream().map(number -> producer.async().newMessage().key(number).value(number).send()).toList();
        receipts.forEach(CompletableFuture::join);
        assertEquals(Set.copyOf(numbers), Set.copyOf(values(consumer, numbers.size())));
    }

    @Test
    void everyKindOfConsumerFollowsASplitAndAMerge() throws Exception {
        create(1);
        V5Deliveries queue = new V5Deliveries("the queue");
        V5Deliveries stream = new V5Deliveries("the stream");
        V5Deliveries reader = new V5Deliveries("the checkpoint consumer");
        consume(queue(), queue);
        consume(stream("one"), stream);
        consume(checkpoint(Checkpoint.earliest()), reader);
        sendAcross("split/0", "split/2", "merge/1/3");
        assertEquals(List.of(new Segment(5, 0, 49151), new Segment(4, 49152, 65535)), layout().active());
        queue.assertOnce(sent);
        stream.assertOnceInOrder(sent);
        reader.assertOnceInOrder(sent);
    }

    @Test
    void subscriptionsWithoutConsumersKeepWhatIsSentAcrossChanges() throws Exception {
        create(1);
        queueOf("queue").subscribe().close();
        streamOf("stream").subscribe().close();
        sendAcross("split/0", "merge/1/2");
        V5Deliveries queue = new V5Deliveries("the queue");
        V5Deliveries stream = new V5Deliveries("the stream");
        consume(keep(queueOf("queue").subscribe()), queue);
        consume(keep(streamOf("stream").subscribe()), stream);
        queue.assertOnce(sent);
        stream.assertOnceInOrder(sent);
    }

    @Test
    void aStreamGetsNoChildBeforeItHasAcknowledgedTheParent() throws Exception {
        create(1);
        StreamConsumer<String> consumer = stream("one");
        publish(0, 1);
        change("split/0");
        publish(1, 2);
        Message<String> first = receive(consumer);
        assertEquals("0", first.value());
        assertNull(consumer.receive(QUIET));
        consumer.acknowledgeCumulative(first.id());
        assertEquals("1", receive(consumer).value());
    }

    @Test
    void aCheckpointFromBeforeASplitLeadsOnToTheChildren() throws Exception {
        create(1);
        publish(0, 4);
        CheckpointConsumer<String> first = checkpoint(Checkpoint.earliest());
        assertEquals(List.of("0", "1"), List.of(receive(first).value(), receive(first).value()));
        byte[] saved = first.checkpoint().toByteArray();
        change("split/0");
        publish(4, 6);
        CheckpointConsumer<String> second = checkpoint(Checkpoint.fromByteArray(saved));
        assertEquals(List.of("2", "3"), List.of(receive(second).value(), receive(second).value()));
        assertEquals(Set.of("4", "5"), Set.of(receive(second).value(), receive(second).value()));
        assertNull(second.receive(QUIET));
    }

    @Test
    void moreStreamConsumersThanSegmentsEachGetKeysInOrder() throws Exception {
        create(1);
        V5Deliveries group = new V5Deliveries("the group");
        V5Load load = keep(new V5Load(producer(), 2));
        List<String> urls = brokerUrls();
        for (int members = 1; members <= 3; members++) {
            // In a cluster each member is at another broker.
            client = keep(PulsarClient.builder().serviceUrl(urls.get(members % urls.size())).build());
            consume(stream("member-" + members), group);
            int joined = members;
            await(() -> "messages for each of " + joined + " members", () -> group.consumers() == joined);
        }
        load.awaitReceipts(2 * KEYS);
        load.finish();
        assertEquals(1, layout().active().size());
        group.assertOnceInOrder(load.sent());
    }

    @Test
    void namespaceConsumersFindTheTopicsWithTheirProperties() throws Exception {
        String namespace = "public/" + UUID.randomUUID();
        admin("PUT", "namespaces/" + namespace, "");
        admin("PUT", "scalable/" + namespace + "/early", "{\"team\":\"red\"}");
        QueueConsumer<String> all = keep(client.newQueueConsumer(Schema.string()).namespace(namespace).subscriptionName("all")
                .subscriptionInitialPosition(SubscriptionInitialPosition.EARLIEST).subscribe());
        StreamConsumer<String> red = keep(client.newStreamConsumer(Schema.string()).namespace(namespace, Map.of("team", "red"))
                .subscriptionName("red").subscriptionInitialPosition(SubscriptionInitialPosition.EARLIEST).subscribe());
        admin("PUT", "scalable/" + namespace + "/other", "{\"team\":\"blue\"}");
        admin("PUT", "scalable/" + namespace + "/late", "{\"team\":\"red\"}");
        for (String name : List.of("other", "early", "late")) {
            topic = "topic://" + namespace + "/" + name;
            producer().newMessage().value(name).send();
        }
        assertEquals(Set.of("other", "early", "late"), Set.copyOf(values(all, 3)));
        assertEquals(Set.of("early", "late"), Set.of(receive(red).value(), receive(red).value()));
        assertNull(red.receive(QUIET));
    }

    @ParameterizedTest
    @ValueSource(ints = {0, 3})
    void clientsGoOnAcrossTheMigrationOfATopicWithSoManyPartitions(int partitions) throws Exception {
        topic = "persistent://" + path();
        if (partitions > 0) {
            partitioned(partitions);
        }
        V5Deliveries queue = new V5Deliveries("the queue");
        V5Deliveries stream = new V5Deliveries("the stream");
        V5Deliveries absent = new V5Deliveries("the absent stream");
        consume(queue(), queue);
        consume(stream("one"), stream);
        streamOf("absent").subscribe().close();
        int successors = Math.max(1, partitions);
        sendAcross("migrate", "split/" + successors);
        assertEquals(successors + 1, layout().active().size());
        topic = "topic://" + path();
        consume(keep(streamOf("absent").subscribe()), absent);
        queue.assertOnce(sent);
        stream.assertOnceInOrder(sent);
        absent.assertOnceInOrder(sent);
    }

    @Test
    void transactionsThatSpanASplitAreCommittedOrAbortedWhole() throws Exception {
        create(1);
        client = transactingClient();
        V5Deliveries queue = new V5Deliveries("the queue");
        V5Deliveries stream = new V5Deliveries("the stream");
        QueueConsumer<String> early = queue();
        consume(stream("one"), stream);
        Producer<String> producer = producer();
        Transaction committed = client.newTransaction();
        Transaction aborted = client.newTransaction();
        for (int number = 0; number < 16; number++) {
            if (number == 8) {
                change("split/0");
            }
            // The same keys in the parent and in its children.
            int value = number / 8 * KEYS + number % 8;
            producer.newMessage().transaction(aborted).key("aborted").value("aborted").send();
            producer.newMessage().transaction(committed).key(V5Deliveries.key(value)).value("" + value).send();
        }
        aborted.abort();
        assertNull(early.receive(QUIET));
        committed.commit();
        consume(early, queue);
        BitSet wanted = V5Deliveries.below(8);
        wanted.set(KEYS, KEYS + 8);
        queue.await(wanted);
        stream.await(wanted);
        stream.assertInOrder(wanted);
    }

    @Test
    void anAckInATransactionOpensTheChildrenAtTheCommit() throws Exception {
        create(1);
        client = transactingClient();
        StreamConsumer<String> consumer = stream("one");
        publish(0, 1);
        Transaction transaction = client.newTransaction();
        consumer.acknowledgeCumulative(receive(consumer).id(), transaction);
        change("split/0");
        publish(1, 2);
        assertNull(consumer.receive(QUIET));
        transaction.commit();
        assertEquals("1", receive(consumer).value());
    }

    @Test
    void theSegmentsShareOneSchema() throws Exception {
        create(1);
        Order order = new Order();
        order.id = 7;
        QueueConsumer<Order> consumer = keep(client.newQueueConsumer(Schema.avro(Order.class)).topic(topic).subscriptionName("s").subscribe());
        change("split/0");
        keep(client.newProducer(Schema.avro(Order.class)).topic(topic).create()).newMessage().value(order).send();
        Message<Order> message = consumer.receive(PATIENCE);
        assertNotNull(message);
        assertEquals(7, message.value().id);
        JsonNode schema = admin("GET", "schemas/" + path() + "/schema", "");
        assertEquals(List.of("AVRO", "0"), List.of(schema.get("type").asText(), schema.get("version").asText()));
        // The client opens a segment at its first message.
        Producer<Invoice> other = keep(client.newProducer(Schema.avro(Invoice.class)).topic(topic).create());
        PulsarClientException error = assertThrows(PulsarClientException.class, () -> other.newMessage().value(new Invoice()).send());
        assertTrue(error.toString().contains("IncompatibleSchema"), error.toString());
    }

    @ParameterizedTest
    @ValueSource(booleans = {false, true})
    void deadLettersOfParentsAndChildrenAreKept(boolean inAScalableTopic) throws Exception {
        create(1);
        if (inAScalableTopic) {
            admin("PUT", "scalable/" + path() + "-DLQ?numInitialSegments=2", "");
        }
        QueueConsumer<String> consumer = keep(queueOf("queue").negativeAckRedeliveryBackoff(SOON)
                .deadLetterPolicy(DeadLetterPolicy.builder().maxRedeliverCount(0).build()).subscribe());
        QueueConsumer<byte[]> letters = keep(client.newQueueConsumer(Schema.bytes()).topic(topic + "-DLQ").subscriptionName("s").subscribe());
        publish(0, 1);
        change("split/0");
        publish(1, 2);
        consumer.negativeAcknowledge(receive(consumer).id());
        consumer.negativeAcknowledge(receive(consumer).id());
        Set<String> kept = new HashSet<>();
        for (int n = 0; n < 2; n++) {
            Message<byte[]> letter = letters.receive(PATIENCE);
            assertNotNull(letter, "the only dead letters are " + kept);
            kept.add(new String(letter.value()));
        }
        assertEquals(Set.of("0", "1"), kept);
    }

    /** Makes these calls under load. Each key is sent before, between and after them. */
    private void sendAcross(String... calls) throws Exception {
        V5Load load = keep(new V5Load(producer(), 4));
        for (String call : calls) {
            load.awaitReceipts(KEYS);
            change(call);
        }
        load.awaitReceipts(KEYS);
        load.finish();
        assertEquals(List.of(), load.failures());
        sent = load.sent();
    }

    private PulsarClient transactingClient() throws Exception {
        return keep(PulsarClient.builder().serviceUrl(broker.url)
                .transactionPolicy(TransactionPolicy.builder().timeout(Duration.ofMinutes(10)).build()).build());
    }
}
