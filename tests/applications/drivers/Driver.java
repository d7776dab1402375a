import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executors;

/** What the drivers of both Java APIs share. ../driver.py describes the requests. M is the type of a received message. */
abstract class Driver<M> {
    static final ObjectMapper JSON = new ObjectMapper();

    public record Outgoing(byte[] payload, String key, Map<String, String> properties, long delay, long sequence) {}

    public record Incoming(int token, byte[] payload, String key, Map<String, String> properties, String position, int redeliveries) {}

    private final Map<Integer, Object> handles = new ConcurrentHashMap<>();
    private final Map<Integer, List<M>> received = new ConcurrentHashMap<>();

    abstract Map<String, List<String>> options();

    abstract Object connect(JsonNode request) throws Exception;

    abstract Object open(JsonNode request) throws Exception;

    abstract Object begin(JsonNode request) throws Exception;

    abstract CompletableFuture<?> send(JsonNode request, Outgoing message, Object value);

    abstract M next(Object source, int millis) throws Exception;

    abstract Incoming describe(int token, M message);

    abstract void settle(JsonNode request, M message) throws Exception;

    /** Serves the requests that have nothing but a handle. */
    abstract void act(String operation, Object target) throws Exception;

    /** Handle 0 gives null. */
    @SuppressWarnings("unchecked")
    <T> T get(JsonNode request, String field) {
        return (T) handles.get(request.path(field).asInt());
    }

    void run() throws Exception {
        PrintStream answers = System.out;
        System.setOut(System.err);
        // Checking the signatures of these jars takes seconds. In a client's IO thread, that would let its requests time out.
        Class.forName("org.bouncycastle.jce.provider.BouncyCastleProvider").getConstructor().newInstance();
        Class.forName("org.bouncycastle.openssl.PEMParser");
        var threads = Executors.newCachedThreadPool();
        var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line; (line = input.readLine()) != null;) {
            JsonNode request = JSON.readTree(line);
            threads.submit(() -> {
                var answer = new HashMap<String, Object>(Map.of("id", request.get("id")));
                try {
                    answer.put("value", serve(request));
                } catch (Throwable error) {
                    error.printStackTrace();
                    answer.put("error", error.toString());
                }
                answers.println(JSON.writeValueAsString(answer));
                return null;
            });
        }
        Runtime.getRuntime().halt(0);
    }

    private Object serve(JsonNode request) throws Exception {
        int handle = request.path("handle").asInt();
        Object value = null;
        switch (request.get("op").asText()) {
            case "options" -> value = options();
            case "connect" -> handles.put(handle, connect(request));
            case "open" -> handles.put(handle, open(request));
            case "begin" -> handles.put(handle, begin(request));
            case "send" -> value = sendAll(request);
            case "receive" -> value = receive(handle, request.get("most").asInt());
            case "settle" -> {
                for (JsonNode token : request.get("tokens")) {
                    settle(request, received.get(handle).get(token.asInt()));
                }
            }
            case "close" -> {
                received.remove(handle);
                ((AutoCloseable) handles.remove(handle)).close();
            }
            default -> act(request.get("op").asText(), handles.get(handle));
        }
        return value;
    }

    private List<String> sendAll(JsonNode request) throws Exception {
        var receipts = new ArrayList<CompletableFuture<String>>();
        for (Outgoing message : JSON.convertValue(request.get("messages"), Outgoing[].class)) {
            Object value = request.get("schema").asBoolean() ? new String(message.payload, StandardCharsets.UTF_8) : message.payload;
            receipts.add(send(request, message, value).handle((id, error) -> error == null ? "" : error.toString()));
            Thread.sleep(request.get("gap").asLong());
        }
        return receipts.stream().map(CompletableFuture::join).toList();
    }

    private List<Incoming> receive(int handle, int most) throws Exception {
        List<M> kept = received.computeIfAbsent(handle, it -> new ArrayList<>());
        var found = new ArrayList<Incoming>();
        Object source = handles.get(handle);
        for (M message; found.size() < most && (message = next(source, found.isEmpty() ? 1000 : 2)) != null; kept.add(message)) {
            found.add(describe(kept.size(), message));
        }
        return found;
    }
}
