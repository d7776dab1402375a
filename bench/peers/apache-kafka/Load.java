import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.HashMap;
import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;

/**
 * The load of `scripts/compare peers` for Apache Kafka: the same flags, schedule and records as bench/peers/go/load.go.
 * bench/compare/clients.py has the commands that it reads and the records that it writes.
 */
public final class Load {
    /** A payload begins with the numbers of its round and of its message, 32 bits each. */
    private static final int HEAD_BYTES = 8;
    /** How long a round waits for a second delivery after the last message has come. */
    private static final long AFTERGLOW_MS = 200;
    /** The fields of a message's record. Times are nanoseconds since the round began; 0 is never. */
    private static final int RECEIPT = 0, DELIVERY = 1, DELIVERIES = 2, FIELDS = 3;

    private final int clients, topics, window;
    private final long tick, patience;
    private final Path records;
    private final byte[][] keys;
    private final byte[] pattern;
    private final AtomicInteger outstanding = new AtomicInteger();
    private final Clients kafka;

    // Written under this object's lock.
    private int round, rate, events, strange;
    private long began;
    private long[] seen = {};

    private Load(Map<String, String> flags) throws Exception {
        clients = Integer.parseInt(flags.get("--clients"));
        topics = Integer.parseInt(flags.get("--topics"));
        window = Integer.parseInt(flags.get("--window"));
        tick = Long.parseLong(flags.get("--tick-us")) * 1_000;
        patience = Long.parseLong(flags.get("--patience-ms")) * 1_000_000;
        records = Path.of(flags.get("--records"));
        keys = new byte[Integer.parseInt(flags.get("--devices"))][];
        Arrays.setAll(keys, device -> "d%07d".formatted(device).getBytes(StandardCharsets.US_ASCII));
        pattern = new byte[Integer.parseInt(flags.get("--size"))];
        for (int i = 0; i < pattern.length; i++) {
            pattern[i] = (byte) i;
        }
        kafka = new Clients(flags.get("--url"), clients, topics, Integer.parseInt(flags.get("--batch-size")),
                Integer.parseInt(flags.get("--linger-ms")), this::deliver);
    }

    /** Runs one round for each line of standard input. */
    public static void main(String[] words) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, problem) -> {
            problem.printStackTrace();
            System.err.println(problem);
            Runtime.getRuntime().halt(1);
        });
        Map<String, String> flags = new HashMap<>();
        for (int i = 0; i + 1 < words.length; i += 2) {
            flags.put(words[i], words[i + 1]);
        }
        Load load = new Load(flags);
        System.out.println("ready");
        for (Scanner commands = new Scanner(System.in); commands.hasNextLong(); ) {
            load.run(commands.nextLong() * 1_000_000, commands.nextLong() * 1_000_000, commands.nextInt());
        }
    }

    /** One round: load for lead and measured nanoseconds, the wait for what is outstanding, and the records. */
    private void run(long lead, long measured, int offered) throws InterruptedException, IOException {
        synchronized (this) {
            round++;
            rate = offered;
            seen = new long[FIELDS * due(lead + measured)];
            events = strange = 0;
            began = System.nanoTime();
        }
        int sent = offer(0, lead);
        System.out.println("begin");
        sent = offer(sent, lead + measured);
        System.out.println("end");
        drain(sent);
        report(sent);
    }

    private long elapsed() {
        return System.nanoTime() - began;
    }

    /** The number of messages that are due before a time: message i is due at i / rate. */
    private int due(long elapsed) {
        return (int) ((elapsed / 1_000 * rate + 999_999) / 1_000_000);
    }

    /** Sends, at each tick until a time, what is due and fits into the window. Returns the next message's number. */
    private int offer(int next, long until) {
        while (true) {
            long elapsed = elapsed();
            for (int due = due(Math.min(elapsed, until)); next < due && outstanding.get() < window; next++) {
                send(next);
                if (elapsed < until && elapsed() >= until) {
                    return next + 1;
                }
            }
            if (elapsed >= until) {
                return next;
            }
            LockSupport.parkNanos((elapsed / tick + 1) * tick - elapsed());
        }
    }

    /** Gives a device the partition and the client that vela-bench gives it. */
    private void send(int number) {
        int own = round, device = number % keys.length, partition = device % topics;
        byte[] payload = pattern.clone();
        ByteBuffer.wrap(payload).putInt(own).putInt(number);
        outstanding.incrementAndGet();
        kafka.publish((device / topics + partition) % clients, partition, keys[device], payload, problem -> answered(own, number, problem));
    }

    private synchronized void answered(int own, int number, Exception problem) {
        outstanding.decrementAndGet();
        if (problem != null) {
            System.err.println("message " + number + ": " + problem);
        } else if (own == round) {
            seen[FIELDS * number + RECEIPT] = elapsed();
            events++;
        }
    }

    private synchronized void deliver(byte[] payload) {
        boolean whole = payload.length == pattern.length
                && Arrays.equals(payload, HEAD_BYTES, payload.length, pattern, HEAD_BYTES, pattern.length);
        ByteBuffer head = ByteBuffer.wrap(payload);
        if (!whole || head.getInt(0) != round || Integer.compareUnsigned(head.getInt(4), seen.length / FIELDS) >= 0) {
            strange++;
            return;
        }
        int message = FIELDS * head.getInt(4);
        if (++seen[message + DELIVERIES] == 1) {
            seen[message + DELIVERY] = elapsed();
            events++;
        }
    }

    /** Waits until each message has its receipt and its delivery, or until nothing has come for the patience. */
    private void drain(int sent) throws InterruptedException {
        int known = 0;
        for (long progress = elapsed(); known < 2 * sent && elapsed() - progress < patience; Thread.sleep(10)) {
            synchronized (this) {
                if (events > known) {
                    known = events;
                    progress = elapsed();
                }
            }
        }
        Thread.sleep(AFTERGLOW_MS);
    }

    private synchronized void report(int sent) throws IOException {
        ByteBuffer data = ByteBuffer.allocate(Long.BYTES * FIELDS * sent).order(ByteOrder.nativeOrder());
        data.asLongBuffer().put(seen, 0, FIELDS * sent);
        Files.write(records, data.array());
        System.out.println("done " + sent + " " + strange);
    }
}
