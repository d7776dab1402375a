package conformance;

import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.util.ArrayList;
import java.util.BitSet;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.TreeMap;
import java.util.concurrent.FutureTask;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.locks.LockSupport;

/**
 * Random splits and merges under load. A stream group of three is present; a queue and a stream subscription are absent, and read
 * everything at the end. VELA_FAULT_ROUNDS is the number of changes, and VELA_FAULT_SEED repeats the choices.
 */
abstract class V5ChangesScenario extends V5ScalableScenario {
    static final int ROUNDS = Integer.parseInt(System.getenv().getOrDefault("VELA_FAULT_ROUNDS", "4"));
    private static final int MOST_SEGMENTS = 6;
    private static final int ROUNDS_BETWEEN_RESTS = 10;

    /** A call, and the layouts before and after it. */
    record Change(String call, Layout before, Layout after) {}

    /** kill -9 of a broker, and its start. */
    interface Crash {
        void run() throws Exception;
    }

    private final long seed = Long.parseLong(System.getenv().getOrDefault("VELA_FAULT_SEED", "" + ThreadLocalRandom.current().nextInt(1 << 30)));
    final Random random = new Random(seed);
    final V5Deliveries group = new V5Deliveries("the present group");
    final V5Deliveries queue = new V5Deliveries("the absent queue");
    final V5Deliveries stream = new V5Deliveries("the absent stream");
    V5Load load;

    void startLoad() throws Exception {
        System.out.println("VELA_FAULT_SEED=" + seed);
        create(1);
        queueOf("absent-queue").subscribe().close();
        streamOf("absent-stream").subscribe().close();
        for (String name : List.of("a", "b", "c")) {
            consume(stream(name), group);
        }
        load = keep(new V5Load(producer(), 5));
    }

    /** Ends the load, and lets the absent subscriptions read. */
    void finishLoad() throws Exception {
        load.awaitReceipts(V5Deliveries.KEYS);
        load.finish();
        consume(keep(queueOf("absent-queue").subscribe()), queue);
        consume(keep(streamOf("absent-stream").subscribe()), stream);
    }

    /** Waits until the present layout has taken messages, and chooses what to do to it. */
    Change nextChange() throws Exception {
        load.awaitReceipts(1 + random.nextInt(V5Deliveries.KEYS));
        Layout before = layout();
        List<Segment> active = new ArrayList<>(before.active());
        long id = before.nextId();
        int at = random.nextInt(active.size());
        Segment one = active.get(at);
        if (active.size() == 1 || active.size() < MOST_SEGMENTS && one.first() < one.last() && random.nextBoolean()) {
            int middle = (one.first() + one.last()) / 2;
            active.set(at, new Segment(id, one.first(), middle));
            active.add(at + 1, new Segment(id + 1, middle + 1, one.last()));
            return new Change("split/" + one.id(), before, new Layout(before.epoch() + 1, id + 2, active));
        }
        at = Math.min(at, active.size() - 2);
        Segment left = active.get(at);
        Segment right = active.remove(at + 1);
        active.set(at, new Segment(id, left.first(), right.last()));
        return new Change("merge/" + left.id() + "/" + right.id(), before, new Layout(before.epoch() + 1, id + 1, active));
    }

    /** Each round has a crash at a random moment of its call. A send may fail, and a message may come twice. */
    void changeWithCrashes(Crash crash) throws Exception {
        startLoad();
        Map<String, Integer> outcomes = new TreeMap<>();
        String first = nextChange().call();
        long start = System.nanoTime();
        change(first);
        double span = System.nanoTime() - start;
        for (int round = 0; round < ROUNDS; round++) {
            Change change = nextChange();
            FutureTask<Boolean> call = new FutureTask<>(() -> succeeds(change));
            new Thread(call).start();
            LockSupport.parkNanos((long) (random.nextDouble() * span));
            // The span, in nanoseconds, follows the duration of a call, so that most crashes come before the answer.
            span *= call.isDone() ? 0.75 : 1.1;
            crash.run();
            outcomes.merge(complete(change, call.get()), 1, Integer::sum);
            // The next crash could free a group that is stuck.
            if (round % ROUNDS_BETWEEN_RESTS == ROUNDS_BETWEEN_RESTS - 1) {
                load.awaitReceipts(V5Deliveries.KEYS);
                awaitDeliveries(group);
            }
        }
        finishLoad();
        BitSet receipts = load.receipts();
        for (V5Deliveries each : List.of(group, queue, stream)) {
            awaitDeliveries(each);
        }
        group.assertInOrder(receipts);
        stream.assertInOrder(receipts);
        System.out.printf("%d kills %s: %d receipts, %d failed sends; repeats: %d in the group, %d in the queue, %d in the stream%n",
                ROUNDS, outcomes, receipts.cardinality(), load.failures().size(), group.repeats(), queue.repeats(), stream.repeats());
    }

    /** Waits for the messages that have a receipt by now. A failure prints what the brokers know of the topic. */
    private void awaitDeliveries(V5Deliveries deliveries) throws Exception {
        try {
            deliveries.await(load.receipts());
        } catch (AssertionError failure) {
            System.out.println(ask("GET", "scalable/" + path(), "").body());
            System.out.println(ask("GET", "scalable/" + path() + "/stats", "").body());
            throw failure;
        }
    }

    /** Checks the layout after a crash, and repeats the call if it has had no effect. Returns what the crash had left. */
    private String complete(Change change, boolean wasAnswered) throws Exception {
        Layout found = layout();
        assertTrue(found.equals(change.before()) || found.equals(change.after()), () -> change + " has left " + found);
        // A change that was answered must come without a further call. Another broker may show it a moment later.
        await(change::toString, () -> layout().equals(change.after()) || !wasAnswered && succeeds(change) && layout().equals(change.after()));
        return wasAnswered ? "answered" : found.equals(change.after()) ? "unanswered, new layout" : "unanswered, old layout";
    }

    private boolean succeeds(Change change) throws InterruptedException {
        try {
            return ask("POST", "scalable/" + path() + "/" + change.call(), "").statusCode() == 204;
        } catch (IOException brokerIsGone) {
            return false;
        }
    }
}
