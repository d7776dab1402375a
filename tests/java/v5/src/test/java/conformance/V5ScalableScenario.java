package conformance;

import static org.junit.jupiter.api.Assumptions.assumeTrue;

import com.fasterxml.jackson.databind.JsonNode;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import org.apache.pulsar.client.api.v5.CheckpointConsumer;
import org.apache.pulsar.client.api.v5.QueueConsumer;
import org.apache.pulsar.client.api.v5.QueueConsumerBuilder;
import org.apache.pulsar.client.api.v5.StreamConsumer;
import org.apache.pulsar.client.api.v5.StreamConsumerBuilder;
import org.apache.pulsar.client.api.v5.schema.Schema;
import org.junit.jupiter.api.BeforeEach;

/** What the scenarios on scalable topics share. */
abstract class V5ScalableScenario extends V5Scenario {
    /** An active segment, with the first and the last hash of its keys. */
    record Segment(long id, int first, int last) {}

    /** The active segments are in the order of their keys. */
    record Layout(long epoch, long nextId, List<Segment> active) {}

    @BeforeEach
    void nameAScalableTopic() {
        assumeTrue(UnderTest.VELA, "Pulsar 5.0.1 loses messages of scalable topics");
        topic = "topic://" + path();
    }

    /** Creates the topic. Only the scenario changes its layout. */
    void create(int segments) throws Exception {
        scalable("PUT", "?numInitialSegments=" + segments, "");
        scalable("POST", "/autoScalePolicy", "{\"enabled\":false}");
    }

    JsonNode scalable(String method, String rest, String body) throws Exception {
        return admin(method, "scalable/" + path() + rest, body);
    }

    /** The call is split/ID or merge/ID/ID. */
    void change(String call) throws Exception {
        scalable("POST", "/" + call, "");
    }

    Layout layout() throws Exception {
        JsonNode record = scalable("GET", "", "");
        List<Segment> active = new ArrayList<>();
        for (JsonNode each : record.get("segments")) {
            if (each.get("state").asText().equals("ACTIVE")) {
                active.add(new Segment(each.get("segmentId").asLong(), each.at("/hashRange/start").asInt(), each.at("/hashRange/end").asInt()));
            }
        }
        active.sort(Comparator.comparingInt(Segment::first));
        return new Layout(record.get("epoch").asLong(), record.get("nextSegmentId").asLong(), active);
    }

    /** These three consume in a thread each, until the scenario ends. */
    void consume(QueueConsumer<String> consumer, V5Deliveries deliveries) {
        keep(deliveries.takeFrom(consumer::receive, consumer::acknowledge));
    }

    void consume(StreamConsumer<String> consumer, V5Deliveries deliveries) {
        V5Stream stream = new V5Stream(consumer);
        keep(deliveries.takeFrom(stream::receive, stream::acknowledge));
    }

    void consume(CheckpointConsumer<String> consumer, V5Deliveries deliveries) {
        keep(deliveries.takeFrom(consumer::receive, id -> {}));
    }

    QueueConsumerBuilder<String> queueOf(String subscription) {
        return client.newQueueConsumer(Schema.string()).topic(topic).subscriptionName(subscription);
    }

    StreamConsumerBuilder<String> streamOf(String subscription) {
        return client.newStreamConsumer(Schema.string()).topic(topic).subscriptionName(subscription);
    }
}
