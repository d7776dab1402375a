package conformance;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.time.Duration;
import org.apache.pulsar.client.api.v5.Checkpoint;
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.schema.Schema;
import org.apache.pulsar.tls.TlsPolicy;
import org.junit.jupiter.api.Test;

/** TLS, authentication and the permissions of an ordinary role with the V5 API. */
class V5SecuritySuite {
    private static final String TOPICS = "persistent://public/default/";

    /** One scenario, so that the first client's token expires while the others sign in. */
    @Test
    void everyWayOfSigningInWorksAndAnExpiredTokenIsRefreshed() throws Exception {
        try (var expiring = new SecureBroker("expiring"); var client = client(expiring, "oauth2");
                var producer = client.newProducer(Schema.string()).topic(TOPICS + "refresh").create();
                var broker = new SecureBroker("lasting")) {
            producer.newMessage().value("before").send();
            for (String method : SecureBroker.METHODS) {
                roundTrip(broker, method);
            }
            expiring.awaitRefresh();
            producer.newMessage().value("after").send();
        }
    }

    private static void roundTrip(SecureBroker broker, String method) throws Exception {
        String topic = TOPICS + method;
        try (var client = client(broker, method);
                var consumer = client.newQueueConsumer(Schema.string()).topic(topic).subscriptionName("s").subscribe();
                var stream = client.newStreamConsumer(Schema.string()).topic(topic).subscriptionName("t").subscribe();
                var reader = client.newCheckpointConsumer(Schema.string()).topic(topic)
                        .startPosition(Checkpoint.earliest()).create();
                var producer = client.newProducer(Schema.string()).topic(topic).create()) {
            producer.newMessage().value(method).send();
            assertEquals(method, consumer.receive(Duration.ofSeconds(40)).value());
            assertEquals(method, stream.receive(Duration.ofSeconds(40)).value());
            assertEquals(method, reader.receive(Duration.ofSeconds(40)).value());
        }
    }

    private static PulsarClient client(SecureBroker broker, String method) throws Exception {
        return PulsarClient.builder().serviceUrl(broker.get("url"))
                .tlsPolicy(TlsPolicy.builder().trustCertsFilePath(broker.get("ca")).build())
                .authentication(broker.get(method + ".plugin"), broker.get(method + ".params")).build();
    }
}
