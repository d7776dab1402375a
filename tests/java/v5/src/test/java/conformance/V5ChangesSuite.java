package conformance;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.net.URI;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.util.List;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Changes of a layout under load: by calls, with crashes, and by the load itself. */
class V5ChangesSuite extends V5ChangesScenario {
    @Test
    @Timeout(value = 14, unit = TimeUnit.MINUTES)
    void splitsAndMergesFailNoSendAndKeepEachKeyInOrder() throws Exception {
        if (!UnderTest.EXTERNAL) {
            ownBroker(0, 2);
        }
        startLoad();
        for (int round = 0; round < ROUNDS; round++) {
            Change change = nextChange();
            change(change.call());
            assertEquals(change.after(), layout());
        }
        finishLoad();
        assertEquals(List.of(), load.failures());
        // On an overloaded machine the client can close a segment before it has acknowledged all that it has delivered.
        group.assertOnceInOrder(load.sent());
        queue.assertOnce(load.sent());
        stream.assertOnceInOrder(load.sent());
        System.out.printf("%d changes, %d segments: %d messages%n", ROUNDS, layout().nextId(), load.sent());
    }

    @Test
    @Timeout(value = 14, unit = TimeUnit.MINUTES)
    void killsDuringSplitsAndMergesLoseNothingWithAReceipt() throws Exception {
        ownBroker(Broker.freePort(), 2);
        changeWithCrashes(() -> {
            broker.kill();
            broker.start();
        });
    }

    @Test
    void aRisingLoadSplitsATopicOverBothCoresAndAFallingOneMergesIt() throws Exception {
        ownBroker(0, 2, "--scalable-topic-auto-scale-interval-seconds=1", "--scalable-topic-max-segments=2",
                "--scalable-topic-split-msg-rate-in-threshold=200", "--scalable-topic-merge-msg-rate-in-threshold=20",
                "--scalable-topic-merge-window-seconds=1", "--scalable-topic-merge-cooldown-seconds=1");
        consume(stream("one"), group);
        load = keep(new V5Load(producer(), 20));
        await(() -> "a split", () -> layout().active().size() == 2);
        long first = publishedOn(0);
        long second = publishedOn(1);
        await(() -> "new messages on both cores", () -> publishedOn(0) > first + 100 && publishedOn(1) > second + 100);
        load.burst = 0;
        await(() -> "a merge", () -> layout().active().size() == 1);
        load.burst = 1;
        load.awaitReceipts(V5Deliveries.KEYS);
        load.finish();
        assertEquals(List.of(), load.failures());
        group.assertOnceInOrder(load.sent());
    }

    private long publishedOn(int core) throws Exception {
        String name = "vela_messages_in_total{core=\"" + core + "\"} ";
        HttpRequest request = HttpRequest.newBuilder(URI.create(broker.admin + "/metrics")).timeout(PATIENCE).build();
        return HTTP.send(request, HttpResponse.BodyHandlers.ofString()).body().lines().filter(line -> line.startsWith(name))
                .mapToLong(line -> Long.parseLong(line.substring(name.length()))).sum();
    }
}
