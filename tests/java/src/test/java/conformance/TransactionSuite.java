package conformance;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import org.apache.pulsar.client.api.Consumer;
import org.apache.pulsar.client.api.ConsumerBuilder;
import org.apache.pulsar.client.api.Message;
import org.apache.pulsar.client.api.MessageId;
import org.apache.pulsar.client.api.Producer;
import org.apache.pulsar.client.api.PulsarClientException.NotAllowedException;
import org.apache.pulsar.client.api.PulsarClientException.TransactionConflictException;
import org.apache.pulsar.client.api.Reader;
import org.apache.pulsar.client.api.SubscriptionInitialPosition;
import org.apache.pulsar.client.api.SubscriptionType;
import org.apache.pulsar.client.api.transaction.Transaction;
import org.apache.pulsar.client.api.transaction.TransactionCoordinatorClient;
import org.apache.pulsar.client.api.transaction.TransactionCoordinatorClientException.InvalidTxnStatusException;
import org.apache.pulsar.client.api.transaction.TransactionCoordinatorClientException.TransactionNotFoundException;
import org.apache.pulsar.client.api.transaction.TxnID;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;

/** Sends and acks in transactions. TransactionRestartSuite has what kills the broker. */
class TransactionSuite extends TransactionScenario {
    @Test
    void aCommitDeliversToAllPartitions() throws Exception {
        admin("PUT", path("/partitions"), "3");
        Consumer<byte[]> consumer = consumer();
        Producer<byte[]> producer = producer();
        Transaction transaction = begin();
        for (String number : numbers(0, 9)) {
            send(producer, transaction, number);
        }
        silent(consumer, "before the commit");
        done(transaction.commit());
        List<Message<byte[]>> messages = receive(consumer, 9);
        assertEquals(numbers(0, 9), texts(messages).stream().sorted().toList());
        assertEquals(3, messages.stream().map(Message::getTopicName).distinct().count());
    }

    @Test
    void aLazyProducerSendsToPartitionsThatDoNotExistYet() throws Exception {
        namespace("""
                {"autoTopicCreationOverride":
                    {"allowAutoTopicCreation": true, "topicType": "partitioned", "defaultNumPartitions": 8}}""");
        Producer<byte[]> producer = producer(builder -> builder.enableLazyStartPartitionedProducers(true));
        Transaction transaction = begin();
        for (String number : numbers(0, 8)) {
            send(producer, transaction, number);
        }
        Consumer<byte[]> consumer = consumer();
        silent(consumer, "before the commit");
        done(transaction.commit());
        assertEquals(numbers(0, 8), texts(receive(consumer, 8)).stream().sorted().toList());
    }

    @Test
    void whatIsAbortedReachesNobodyAndLeavesTheBacklog() throws Exception {
        Consumer<byte[]> consumer = consumer();
        Producer<byte[]> producer = producer();
        Transaction transaction = begin();
        send(producer, transaction, "aborted");
        MessageId plain = producer.send(bytes("plain"));
        send(producer, transaction, "aborted too");
        done(transaction.abort());
        comes(consumer, "plain");
        comes(consumer(builder -> builder.subscriptionName("later")), "plain");
        consumer.acknowledge(plain);
        until("the backlog is empty", () -> backlog() == 0);
    }

    @Test
    void anOpenTransactionHoldsBackWhatFollowsAndTheLogKeepsItsOrder() throws Exception {
        Consumer<byte[]> consumer = consumer();
        Producer<byte[]> producer = producer();
        Transaction first = begin();
        Transaction second = begin();
        producer.send(bytes("before"));
        List<MessageId> ids = List.of(send(producer, first, 0), send(producer, second, 1), producer.send(bytes(2)));
        done(second.commit());
        comes(consumer, "before");
        done(first.commit());
        List<Message<byte[]>> messages = receive(consumer, 3);
        assertEquals(numbers(0, 3), texts(messages));
        assertEquals(ids, messages.stream().map(Message::getMessageId).toList());
    }

    @Test
    void aTimeOutAborts() throws Exception {
        Consumer<byte[]> consumer = consumer(SubscriptionType.Shared);
        Producer<byte[]> producer = producer();
        TransactionCoordinatorClient coordinator = coordinator();
        producer.send(bytes("input"));
        MessageId input = receive(consumer).getMessageId();
        long began = System.nanoTime();
        Transaction transaction = begin(8);
        done(consumer.acknowledgeAsync(input, transaction));
        send(producer, transaction, "aborted");
        producer.send(bytes("behind"));
        Message<byte[]> first = receive(consumer);
        assertTrue(System.nanoTime() - began > TimeUnit.MILLISECONDS.toNanos(7900), "aborted before its time-out");
        assertEquals(Set.of("input", "behind"), Set.of(text(first), text(receive(consumer))));
        refused(TransactionNotFoundException.class, coordinator.commitAsync(transaction.getTxnID()));
        silent(consumer, "after the time-out");
    }

    @Test
    void anotherClientCommitsById() throws Exception {
        Transaction transaction = begin();
        send(producer(), transaction, "kept");
        client.close();
        client = keep(client(broker));
        Consumer<byte[]> consumer = consumer();
        silent(consumer, "before the commit");
        coordinator().commit(transaction.getTxnID());
        comes(consumer, "kept");
    }

    @Test
    void aRepeatedEndGetsTheSameAnswerAndTheOppositeIsRefused() throws Exception {
        assumeTrue(UnderTest.VELA, "Pulsar forgets a transaction when it ends");
        Producer<byte[]> producer = producer();
        Transaction committed = begin();
        Transaction aborted = begin();
        send(producer, committed, "kept");
        send(producer, aborted, "aborted");
        done(committed.commit());
        done(aborted.abort());
        TransactionCoordinatorClient coordinator = coordinator();
        coordinator.commit(committed.getTxnID());
        coordinator.abort(aborted.getTxnID());
        refused(InvalidTxnStatusException.class, coordinator.abortAsync(committed.getTxnID()));
        // Flink would take InvalidTxnStatus for a success.
        refused(TransactionNotFoundException.class, coordinator.commitAsync(aborted.getTxnID()));
        refused(TransactionNotFoundException.class, coordinator.commitAsync(new TxnID(0, Long.MAX_VALUE / 2)));
        comes(consumer(), "kept");
    }

    @Test
    void aSendOrAnAckAfterTheEndIsRefusedAndHarmsNothing() throws Exception {
        assumeTrue(UnderTest.VELA, "Pulsar accepts them");
        Consumer<byte[]> consumer = consumer();
        Producer<byte[]> producer = producer();
        List<MessageId> inputs = sendNumbers(producer, 0, 2);
        receive(consumer, 2);
        Transaction transaction = begin();
        send(producer, transaction, "kept");
        done(consumer.acknowledgeAsync(inputs.get(0), transaction));
        coordinator().commit(transaction.getTxnID());
        refused(NotAllowedException.class, producer.newMessage(transaction).value(bytes("late")).sendAsync());
        refused(Exception.class, consumer.acknowledgeAsync(inputs.get(1), transaction));
        producer.send(bytes("plain"));
        consumer.close();
        comes(consumer(), "1", "kept", "plain");
    }

    @ParameterizedTest
    @EnumSource(SubscriptionType.class)
    void anAckIsUndoneByAnAbortAndFinalAfterACommit(SubscriptionType type) throws Exception {
        Consumer<byte[]> consumer = consumer(type);
        producer().newMessage().key("key").value(bytes("input")).send();
        Transaction aborted = begin();
        done(consumer.acknowledgeAsync(receive(consumer).getMessageId(), aborted));
        done(aborted.abort());
        Message<byte[]> again = receive(consumer);
        assertEquals("input", text(again));
        Transaction committed = begin();
        done(consumer.acknowledgeAsync(again.getMessageId(), committed));
        assertEquals(1, backlog());
        done(committed.commit());
        until("the backlog is empty", () -> backlog() == 0);
        consumer.close();
        silent(consumer(type), "after the commit");
    }

    @ParameterizedTest
    @EnumSource(SubscriptionType.class)
    void anAckOutlivesItsConsumer(SubscriptionType type) throws Exception {
        Consumer<byte[]> first = consumer(type);
        sendNumbers(producer(), 0, 2);
        Transaction transaction = begin();
        done(first.acknowledgeAsync(receive(first, 2).get(0).getMessageId(), transaction));
        first.close();
        Consumer<byte[]> second = consumer(type);
        Message<byte[]> free = receive(second);
        assertEquals("1", text(free));
        second.acknowledge(free);
        silent(second, "before the abort");
        done(transaction.abort());
        comes(second, "0");
    }

    @Test
    void aMessageBelongsToOneTransaction() throws Exception {
        Consumer<byte[]> consumer = consumer(SubscriptionType.Shared);
        sendNumbers(producer(), 0, 1);
        MessageId id = receive(consumer).getMessageId();
        Transaction holder = begin();
        done(consumer.acknowledgeAsync(id, holder));
        Transaction rival = begin();
        refused(TransactionConflictException.class, consumer.acknowledgeAsync(id, rival));
        done(rival.abort());
        silent(consumer, "after the abort of the other transaction");
        done(holder.commit());
        until("the backlog is empty", () -> backlog() == 0);
        refused(TransactionConflictException.class, consumer.acknowledgeAsync(id, begin()));
    }

    @Test
    void messagesOfOneBatchAreCommittedAndAbortedApart() throws Exception {
        With<ConsumerBuilder<byte[]>> indexes =
                builder -> builder.subscriptionType(SubscriptionType.Shared).enableBatchIndexAcknowledgment(true);
        Consumer<byte[]> consumer = consumer(indexes);
        sendNumbers(producer(batching(3)), 0, 3);
        List<Transaction> transactions = new ArrayList<>();
        for (Message<byte[]> message : receive(consumer, 3)) {
            Transaction transaction = begin();
            done(consumer.acknowledgeAsync(message.getMessageId(), transaction));
            transactions.add(transaction);
        }
        done(transactions.get(0).commit());
        done(transactions.get(1).abort());
        comes(consumer, "1");
        done(transactions.get(2).commit());
        consumer.close();
        consumer = consumer(indexes);
        Message<byte[]> left = receive(consumer);
        assertEquals("1", text(left));
        silent(consumer, "what is committed");
        Transaction last = begin();
        done(consumer.acknowledgeAsync(left.getMessageId(), last));
        done(last.commit());
        until("the backlog is empty", () -> backlog() == 0);
    }

    @Test
    void aCumulativeAckHasOneHolderAndCountsAtTheCommit() throws Exception {
        Consumer<byte[]> consumer = consumer();
        List<MessageId> ids = sendNumbers(producer(), 0, 4);
        receive(consumer, 4);
        Transaction aborted = begin();
        done(consumer.acknowledgeCumulativeAsync(ids.get(2), aborted));
        refused(TransactionConflictException.class, consumer.acknowledgeCumulativeAsync(ids.get(3), begin()));
        done(aborted.abort());
        silent(consumer, "the application has to ask after an abort");
        consumer.redeliverUnacknowledgedMessages();
        comes(consumer, "0", "1", "2", "3");
        Transaction committed = begin();
        done(consumer.acknowledgeCumulativeAsync(ids.get(1), committed));
        assertEquals(4, backlog());
        done(committed.commit());
        consumer.close();
        comes(consumer(), "2", "3");
    }

    @Test
    void aChunkedMessageComesWholeOrNotAtAll() throws Exception {
        Consumer<byte[]> consumer = consumer(SubscriptionType.Shared);
        Producer<byte[]> producer = producer(builder -> builder.enableChunking(true).chunkMaxMessageSize(10_000));
        Transaction aborted = begin();
        Transaction committed = begin();
        producer.newMessage(aborted).value(noise(35_000)).send();
        producer.newMessage(committed).value(noise(45_000)).send();
        done(aborted.abort());
        silent(consumer, "before the commit");
        done(committed.commit());
        assertArrayEquals(noise(45_000), receive(consumer).getData());
        silent(consumer, "after the message");
    }

    @Test
    void aDelayedMessageNeedsItsCommitAndItsTime() throws Exception {
        Consumer<byte[]> consumer = consumer(SubscriptionType.Shared);
        Producer<byte[]> producer = producer();
        Transaction aborted = begin();
        Transaction committed = begin();
        producer.newMessage(aborted).value(bytes("aborted")).deliverAfter(1, TimeUnit.MILLISECONDS).send();
        producer.newMessage(committed).value(bytes("due")).deliverAfter(1, TimeUnit.MILLISECONDS).send();
        done(aborted.abort());
        silent(consumer, "before the commit");
        long due = System.currentTimeMillis() + 3000;
        producer.newMessage(committed).value(bytes("later")).deliverAt(due).send();
        done(committed.commit());
        assertEquals(List.of("due", "later"), texts(receive(consumer, 2)));
        // A broker may be early by one tick of its timer.
        assertTrue(System.currentTimeMillis() >= due - 1000, "it came before its time");
        silent(consumer, "after both");
    }

    @Test
    void deduplicationWorksInsideAndAnAbortKeepsSequenceIdsUsed() throws Exception {
        namespace("{\"deduplicationEnabled\":true}");
        Producer<byte[]> producer = producer(builder -> builder.producerName("once").sendTimeout(0, TimeUnit.SECONDS));
        Transaction aborted = begin();
        producer.newMessage(aborted).sequenceId(1).value(bytes("aborted")).send();
        done(aborted.abort());
        Transaction committed = begin();
        producer.newMessage(committed).sequenceId(1).value(bytes("aborted")).send();
        producer.newMessage(committed).sequenceId(2).value(bytes("kept")).send();
        producer.newMessage(committed).sequenceId(2).value(bytes("repeated")).send();
        done(committed.commit());
        comes(consumer(), "kept");
    }

    @Test
    void compactionKeepsCommittedValuesOnly() throws Exception {
        Producer<byte[]> producer = producer();
        Transaction committed = begin();
        Transaction aborted = begin();
        Transaction open = begin();
        producer.newMessage().key("a").value(bytes("replaced")).send();
        producer.newMessage(committed).key("a").value(bytes("committed")).send();
        producer.newMessage(aborted).key("a").value(bytes("aborted")).send();
        producer.newMessage().key("b").value(bytes("plain")).send();
        producer.newMessage(open).key("b").value(bytes("open")).send();
        done(committed.commit());
        done(aborted.abort());
        assertEquals(List.of("committed", "plain"), compacted());
        done(open.commit());
        assertEquals(List.of("committed", "open"), compacted());
    }

    private List<String> compacted() throws Exception {
        admin("PUT", path("/compaction"), "");
        until("it is compacted", () -> admin("GET", path("/compaction"), "").contains("SUCCESS"));
        return read(keep(client.newReader().topic(topic).startMessageId(MessageId.earliest).readCompacted(true).create()));
    }

    @Test
    void aReaderIsPromisedOnlyWhatItCanGet() throws Exception {
        Producer<byte[]> producer = producer();
        Transaction aborted = begin();
        Transaction open = begin();
        send(producer, aborted, "aborted");
        assertFalse(reader(MessageId.earliest, false).hasMessageAvailable());
        MessageId plain = producer.send(bytes("plain"));
        send(producer, aborted, "aborted too");
        send(producer, open, "open");
        producer.send(bytes("behind"));
        done(aborted.abort());
        Reader<byte[]> reader = reader(MessageId.earliest, false);
        assertEquals(0, reader.getLastMessageIds().get(0).compareTo(plain));
        assertEquals(List.of("plain"), read(reader));
        done(open.commit());
        assertEquals(List.of("open", "behind"), read(reader));
    }

    @Test
    void noSeekBringsBackWhatIsAbortedOrShowsWhatIsOpen() throws Exception {
        Consumer<byte[]> consumer = consumer(builder -> builder.startMessageIdInclusive());
        Producer<byte[]> producer = producer();
        Transaction aborted = begin();
        Transaction open = begin();
        producer.send(bytes("first"));
        MessageId gone = send(producer, aborted, "aborted");
        producer.send(bytes("second"));
        send(producer, open, "open");
        MessageId inside = send(producer, open, "open too");
        done(aborted.abort());
        comes(consumer, "first", "second");
        consumer.seek(gone);
        comes(consumer, "second");
        consumer.seek(MessageId.earliest);
        comes(consumer, "first", "second");
        consumer.seek(inside);
        silent(consumer, "before the commit");
        done(open.commit());
        comes(consumer, "open too");
    }

    @Test
    void aSubscriptionAtLatestGetsAnOpenTransactionWhole() throws Exception {
        assumeTrue(UnderTest.VELA, "Pulsar delivers its later part only");
        consumer(builder -> builder.subscriptionName("keep"));
        Producer<byte[]> producer = producer();
        Transaction transaction = begin();
        producer.send(bytes("old"));
        send(producer, transaction, "first");
        Consumer<byte[]> consumer = consumer(builder -> builder.subscriptionInitialPosition(SubscriptionInitialPosition.Latest));
        send(producer, transaction, "second");
        done(transaction.commit());
        comes(consumer, "first", "second");
    }
}
