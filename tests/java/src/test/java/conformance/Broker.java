package conformance;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** A broker: a running one that is only named, or a process of our own. */
class Broker implements AutoCloseable {
    /** The root of the repository, as tests/isolation/run names it. */
    static final String CHECKOUT = Objects.requireNonNull(System.getenv("TEST_CHECKOUT"),
            "these tests would see your files and variables: start them with tests/java/run");
    private static final Pattern READY = Pattern.compile("vela is ready: (pulsar://\\S+) (http://\\S+)");
    private static final int START_LIMIT_SECONDS = 60;
    private static final int STOP_LIMIT_SECONDS = 20;
    /** Ends the broker should this JVM end without doing so, and in any case after 45 minutes. */
    private static final String WATCHDOG =
            "n=0; while kill -0 \"$1\" 2>/dev/null && kill -0 \"$2\" 2>/dev/null && [ $n -lt 2700 ]; do sleep 1; n=$((n+1)); done; kill -9 \"$2\" 2>/dev/null";

    String url;
    String admin;
    private final Path directory;
    private final List<String> command;
    private Process process;

    private Broker(Path directory, List<String> command) {
        this.directory = directory;
        this.command = command;
    }

    /** A broker that is running already and that nobody here stops. */
    static Broker running(String url, String admin) {
        Broker broker = new Broker(null, null);
        broker.url = url;
        broker.admin = admin.replaceAll("/$", "");
        return broker;
    }

    /** A broker of our own, not started yet; ports 0 let it choose. */
    static Broker own(int port, String... arguments) throws IOException {
        return own(port, Integer.parseInt(System.getenv().getOrDefault("VELA_CORES", "1")), arguments);
    }

    static Broker own(int port, int cores, String... arguments) throws IOException {
        Path directory = Files.createTempDirectory("vela-java-");
        List<String> command = new ArrayList<>(List.of(binary(), "broker", "--bind", "127.0.0.1", "--port", "" + port, "--web-port", "0",
                "--data-dir", directory.resolve("data").toString(), "--cores", "" + cores));
        command.addAll(List.of(arguments));
        return new Broker(directory, command);
    }

    /** The binary under test. A missing one is an error, not a skip: a suite that tests nothing must not be green. */
    static String binary() {
        String named = System.getenv("VELA_BIN");
        if (named != null && !named.isEmpty()) {
            if (Files.isExecutable(Path.of(named))) {
                return named;
            }
            throw new IllegalStateException("no broker binary at VELA_BIN=" + named);
        }
        for (String profile : List.of("debug", "ci", "release", "quick")) {
            Path path = Path.of(CHECKOUT, "target/x86_64-unknown-linux-gnu", profile, "vela");
            if (Files.isExecutable(path)) {
                return path.toString();
            }
        }
        throw new IllegalStateException("no broker binary in target: build it (scripts/test binary), set VELA_BIN, "
                + "or use --broker and --admin to test a running broker");
    }

    private static int portsTried;

    /**
     * A port for a broker that must come back on its port. The ports from 31,000 to 31,999 are this suite's: by default the kernel
     * gives none of them out while the broker is down.
     */
    static synchronized int freePort() throws IOException {
        while (true) {
            int port = 31_000 + (int) ((ProcessHandle.current().pid() + ++portsTried) % 1000);
            try (ServerSocket probe = new ServerSocket(port, 1, InetAddress.getLoopbackAddress())) {
                return probe.getLocalPort();
            } catch (IOException error) {
                if (portsTried >= 1000) {
                    throw error;
                }
            }
        }
    }

    /** Returns when the broker has said on standard output that it accepts connections. */
    Broker start() throws Exception {
        process = new ProcessBuilder(command).redirectError(ProcessBuilder.Redirect.appendTo(log().toFile())).start();
        process.getOutputStream().close();
        new ProcessBuilder("sh", "-c", WATCHDOG, "watchdog", "" + ProcessHandle.current().pid(), "" + process.pid())
                .redirectOutput(ProcessBuilder.Redirect.DISCARD).redirectError(ProcessBuilder.Redirect.DISCARD).start();
        BufferedReader output = new BufferedReader(new InputStreamReader(process.getInputStream()));
        String line;
        try {
            line = CompletableFuture.supplyAsync(() -> {
                try {
                    return output.readLine();
                } catch (IOException error) {
                    return null;
                }
            }, task -> new Thread(task, "first line").start()).get(START_LIMIT_SECONDS, TimeUnit.SECONDS);
        } catch (Exception error) {
            kill();
            throw new IllegalStateException("the broker was not ready within " + START_LIMIT_SECONDS + " s\n" + logged(), error);
        }
        Matcher match = READY.matcher(line == null ? "" : line);
        if (!match.lookingAt()) {
            kill();
            throw new IllegalStateException("the broker's first line must be 'vela is ready: pulsar://… http://…', it is " + line + "\n"
                    + String.join(" ", command) + "\n" + logged());
        }
        url = match.group(1);
        admin = match.group(2);
        return this;
    }

    /** kill -9: nothing in the process can still write after it returns. */
    void kill() throws InterruptedException {
        if (process != null) {
            process.destroyForcibly().waitFor(STOP_LIMIT_SECONDS, TimeUnit.SECONDS);
            process = null;
        }
    }

    /** An orderly stop, which must end with 0; the data is removed after it. */
    @Override
    public void close() throws Exception {
        if (process == null) {
            return;
        }
        process.destroy();
        if (!process.waitFor(STOP_LIMIT_SECONDS, TimeUnit.SECONDS)) {
            kill();
            throw new IllegalStateException("the broker did not stop within " + STOP_LIMIT_SECONDS + " s\n" + logged());
        }
        int code = process.exitValue();
        process = null;
        if (code != 0) {
            throw new IllegalStateException("an orderly stop must end with 0, not with " + code + "\n" + logged());
        }
        remove();
    }

    /** Deletes the data directory. */
    void remove() throws IOException {
        try (var paths = Files.walk(directory)) {
            for (Path path : paths.sorted(Comparator.reverseOrder()).toList()) {
                Files.deleteIfExists(path);
            }
        }
    }

    private Path log() {
        return directory.resolve("broker.log");
    }

    /** The end of what the broker wrote to standard error. */
    String logged() {
        try {
            List<String> lines = Files.readAllLines(log());
            return "--- " + log() + "\n" + String.join("\n", lines.subList(Math.max(0, lines.size() - 40), lines.size()));
        } catch (IOException error) {
            return error.toString();
        }
    }
}
