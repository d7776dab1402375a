package conformance;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assumptions.assumeFalse;

import java.io.IOException;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** A running tests/python/secure_broker.py: TLS, every authentication provider, and credentials for each. */
class SecureBroker implements AutoCloseable {
    static final List<String> METHODS = List.of("tls", "token", "basic", "oauth2");
    private static final String SCRIPT = Broker.CHECKOUT + "/tests/python/secure_broker.py";

    private final Map<String, String> facts = new HashMap<>();
    private final Process process;

    /** The mode says how OAuth2 tokens are: "lasting" or "expiring". */
    SecureBroker(String mode) throws IOException {
        assumeFalse(UnderTest.EXTERNAL, "needs a broker with settings of its own");
        process = new ProcessBuilder("python3", SCRIPT, Broker.binary(), mode)
                .redirectError(ProcessBuilder.Redirect.INHERIT).start();
        process.inputReader().lines().takeWhile(line -> !line.isEmpty())
                .map(line -> line.split("=", 2)).forEach(pair -> facts.put(pair[0], pair[1]));
    }

    String get(String fact) {
        return facts.get(fact);
    }

    /** Returns when a client has answered a challenge with a valid token. */
    void awaitRefresh() throws IOException {
        process.outputWriter().append('\n').flush();
        assertEquals("refreshed", process.inputReader().readLine());
    }

    @Override
    public void close() throws Exception {
        process.outputWriter().close();
        assertEquals(0, process.waitFor());
    }
}
