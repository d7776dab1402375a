package conformance;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotNull;

import java.util.List;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** It starts a cluster of its own, so it is no *Suite and runs only by name: tests/java/run --v5 -Dtest=V5ClusterKills. */
class V5ClusterKills extends V5ChangesScenario {
    private static final int BROKERS = 3;

    @Test
    @Timeout(value = 40, unit = TimeUnit.MINUTES)
    void killsOfAnyBrokerDuringSplitsAndMergesFailNoSendAndLoseNothing() throws Exception {
        Process cluster = new ProcessBuilder("python3", Broker.CHECKOUT + "/tests/python/killable_cluster.py", Broker.binary(), "" + BROKERS)
                .redirectError(ProcessBuilder.Redirect.INHERIT).start();
        keep(() -> {
            cluster.outputWriter().close();
            assertEquals(0, cluster.waitFor());
        });
        String ready = cluster.inputReader().readLine();
        assertNotNull(ready, "the cluster has not started");
        String[] urls = ready.split(" ");
        broker = Broker.running(urls[0], urls[1]);
        client = client();
        changeWithCrashes(() -> {
            // One in four comes back only after the others have taken its shards.
            cluster.outputWriter().append(random.nextInt(BROKERS) + (random.nextInt(4) == 0 ? " late\n" : " at-once\n")).flush();
            assertEquals("back", cluster.inputReader().readLine());
            broker = Broker.running(urls[0], urls[1 + random.nextInt(BROKERS)]);
        });
        assertEquals(List.of(), load.failures());
    }
}
