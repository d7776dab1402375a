import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.function.Consumer;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/** The producers and the consumer of the load, on one topic. Settings that are not named here are the client's defaults. */
final class Clients {
    private static final String TOPIC = "peers";
    /** The size limit of a batch in Pulsar's client. */
    private static final int BATCH_BYTES = 128 << 10;
    private static final Duration POLL = Duration.ofMillis(100);

    private final List<KafkaProducer<byte[], byte[]>> producers = new ArrayList<>();

    Clients(String address, int clients, int partitions, int batchSize, int lingerMs, Consumer<byte[]> deliver) throws Exception {
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", address))) {
            admin.createTopics(List.of(new NewTopic(TOPIC, partitions, (short) 1))).all().get();
        }
        subscribe(address, partitions, deliver);
        // Idempotence is deduplication, which the other brokers are not asked for.
        Map<String, Object> settings = Map.of("bootstrap.servers", address, "acks", "all", "enable.idempotence", false,
                "linger.ms", lingerMs, "batch.size", lingerMs > 0 ? BATCH_BYTES : batchSize);
        while (producers.size() < clients) {
            var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
            producer.partitionsFor(TOPIC);
            producers.add(producer);
        }
    }

    /** Sends without waiting, and calls done once: with null for the receipt, or with the reason why none comes. */
    void publish(int client, int partition, byte[] key, byte[] payload, Consumer<Exception> done) {
        producers.get(client).send(new ProducerRecord<>(TOPIC, partition, key, payload), (receipt, problem) -> done.accept(problem));
    }

    /** Returns when the consumer has all partitions. It commits every 100 ms, as often as Pulsar's client acknowledges. */
    private static void subscribe(String address, int partitions, Consumer<byte[]> deliver) {
        Map<String, Object> settings = Map.of("bootstrap.servers", address, "group.id", "application",
                "auto.offset.reset", "earliest", "auto.commit.interval.ms", 100);
        var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        consumer.subscribe(List.of(TOPIC));
        while (consumer.assignment().size() < partitions) {
            consumer.poll(POLL);
        }
        Thread thread = new Thread(() -> {
            while (true) {
                consumer.poll(POLL).forEach(record -> deliver.accept(record.value()));
            }
        }, "application");
        thread.setDaemon(true);
        thread.start();
    }
}
