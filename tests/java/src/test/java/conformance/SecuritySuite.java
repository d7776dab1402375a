package conformance;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.util.List;
import org.apache.pulsar.client.api.PulsarClient;
import org.apache.pulsar.client.api.PulsarClientException;
import org.apache.pulsar.client.api.Schema;
import org.junit.jupiter.api.Test;

/** TLS and authentication. */
class SecuritySuite {
    @Test
    void everyWayOfSigningInWorksOverTls() throws Exception {
        try (var broker = new SecureBroker("lasting")) {
            for (String method : SecureBroker.METHODS) {
                for (String lookup : List.of("url", "admin")) {
                    try (var client = client(broker, lookup, method)) {
                        String topic = method + "-" + lookup;
                        var consumer = client.newConsumer(Schema.STRING).topic(topic).subscriptionName("s").subscribe();
                        client.newProducer(Schema.STRING).topic(topic).create().send("hello");
                        assertEquals("hello", consumer.receive().getValue());
                    }
                }
            }
            try (var client = client(broker, "url", "wrong")) {
                assertThrows(PulsarClientException.AuthenticationException.class,
                        () -> client.newProducer().topic("wrong").create());
            }
        }
    }

    @Test
    void anExpiredTokenIsRefreshed() throws Exception {
        try (var broker = new SecureBroker("expiring"); var client = client(broker, "url", "oauth2")) {
            var producer = client.newProducer(Schema.STRING).topic("refresh").create();
            broker.awaitRefresh();
            producer.send("still here");
            assertEquals(0, producer.getLastDisconnectedTimestamp());
        }
    }

    private static PulsarClient client(SecureBroker broker, String lookup, String method) throws Exception {
        return PulsarClient.builder().serviceUrl(broker.get(lookup))
                .tlsTrustCertsFilePath(broker.get("ca")).enableTlsHostnameVerification(true)
                .authentication(broker.get(method + ".plugin"), broker.get(method + ".params")).build();
    }
}
