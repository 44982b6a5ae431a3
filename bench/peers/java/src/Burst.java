import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.BitSet;
import java.util.List;
import java.util.Locale;
import java.util.Random;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.LongStream;

/**
 * Sends messages for a given time, and then waits until all of them are finished.
 *
 * <p>A message is finished when it is consumed or, if the load has no consumer, when it is
 * acknowledged. Its body starts with the id of its burst, its number and its scheduled time, so
 * duplicates and messages from earlier bursts are not counted.
 */
final class Burst implements Client.Listener {
    private static final int BODY_BYTES = 1024;
    private static final int ID_AT = 0;
    private static final int NUMBER_AT = 4;
    private static final int SCHEDULED_AT = 8;

    /** Throughput is measured until this share is finished, so that stragglers do not decide it. */
    private static final double TIMED_SHARE = 0.95;

    /** Latency is not recorded for this share of the sending time, in which threads start. */
    private static final double LEAD_IN_SHARE = 0.1;

    private static final AtomicInteger IDS = new AtomicInteger();

    private final int id = IDS.incrementAndGet();
    private final Mode mode;
    private final long sendingNs;
    private final double ratePerS;
    private final byte[] template = new byte[BODY_BYTES];
    private final Semaphore inFlight = new Semaphore(Mode.IN_FLIGHT);
    private final Semaphore unfinished;
    private final AtomicInteger numbers = new AtomicInteger();
    private final AtomicInteger sent = new AtomicInteger();
    private final long startNs;

    // The following fields are guarded by this object's monitor.
    private final BitSet settled = new BitSet();
    private final LongStream.Builder finishTimesNs = LongStream.builder();
    private final LongStream.Builder latenciesNs = LongStream.builder();
    private int finished;
    private int failed;
    private boolean closed;

    /** With a rate of 0, the burst sends as fast as the limits allow. */
    Burst(Mode mode, double seconds, double ratePerS) {
        this.mode = mode;
        this.sendingNs = (long) (seconds * 1e9);
        this.ratePerS = ratePerS;
        this.unfinished = new Semaphore(mode.unfinishedMax());
        new Random(1).nextBytes(template);
        this.startNs = System.nanoTime();
    }

    /** Runs the burst, and returns whether every message was finished in time. */
    boolean run(Client client, long drainTimeoutMs) throws InterruptedException {
        long deadlineNs = startNs + sendingNs + (mode.delayMs() + drainTimeoutMs) * 1_000_000;
        List<Thread> senders = new ArrayList<>();
        for (int i = 0; i < mode.senderThreads(); i++) {
            Thread sender = new Thread(() -> sendAll(client, deadlineNs), "sender");
            sender.start();
            senders.add(sender);
        }
        for (Thread sender : senders) {
            sender.join();
        }
        acquire(unfinished, mode.unfinishedMax(), deadlineNs);
        acquire(inFlight, Mode.IN_FLIGHT, deadlineNs);
        synchronized (this) {
            closed = true;
            return finished > 0 && finished == sent.get();
        }
    }

    private void sendAll(Client client, long deadlineNs) {
        while (true) {
            int number = numbers.getAndIncrement();
            long scheduledNs =
                ratePerS > 0 ? startNs + (long) (number * 1e9 / ratePerS) : System.nanoTime();
            if (scheduledNs - startNs >= sendingNs) {
                return;
            }
            for (long waitNs; (waitNs = scheduledNs - System.nanoTime()) > 0; ) {
                LockSupport.parkNanos(waitNs);
            }
            if (!acquire(unfinished, 1, deadlineNs) || !acquire(inFlight, 1, deadlineNs)) {
                return;
            }
            // At a fixed rate, waiting for the limits is part of the latency.
            long fromNs = ratePerS > 0 ? scheduledNs : System.nanoTime();
            byte[] body = template.clone();
            ByteBuffer.wrap(body).putInt(ID_AT, id).putInt(NUMBER_AT, number).putLong(SCHEDULED_AT, fromNs);
            sent.incrementAndGet();
            try {
                client.send(number, body);
            } catch (Exception error) {
                failed(body, error);
            }
        }
    }

    private static boolean acquire(Semaphore semaphore, int permits, long deadlineNs) {
        try {
            return semaphore.tryAcquire(permits, deadlineNs - System.nanoTime(), TimeUnit.NANOSECONDS);
        } catch (InterruptedException error) {
            throw new IllegalStateException(error);
        }
    }

    @Override
    public void stored(byte[] body) {
        if (isOwn(body)) {
            if (!mode.consumes()) {
                finish(body);
            }
            inFlight.release();
        }
    }

    @Override
    public synchronized void failed(byte[] body, Throwable error) {
        if (isOwn(body)) {
            if (settle(body) && failed++ == 0) {
                System.err.println("a send failed: " + error);
            }
            inFlight.release();
        }
    }

    @Override
    public void consumed(byte[] body) {
        if (isOwn(body)) {
            finish(body);
        }
    }

    private boolean isOwn(byte[] body) {
        return ByteBuffer.wrap(body).getInt(ID_AT) == id;
    }

    private synchronized void finish(byte[] body) {
        if (!settle(body)) {
            return;
        }
        long nowNs = System.nanoTime();
        long scheduledNs = ByteBuffer.wrap(body).getLong(SCHEDULED_AT);
        finished++;
        finishTimesNs.add(nowNs - startNs);
        if (scheduledNs - startNs >= sendingNs * LEAD_IN_SHARE) {
            latenciesNs.add(nowNs - scheduledNs - mode.delayMs() * 1_000_000);
        }
    }

    /** Marks a message as finished or failed, and returns false if that has already happened. */
    private boolean settle(byte[] body) {
        int number = ByteBuffer.wrap(body).getInt(NUMBER_AT);
        if (closed || settled.get(number)) {
            return false;
        }
        settled.set(number);
        unfinished.release();
        return true;
    }

    /** Returns the results as one line of JSON. Call this method once, after `run`. */
    synchronized String toJson() {
        long[] timesNs = finishTimesNs.build().toArray();
        long[] latencies = latenciesNs.build().toArray();
        Arrays.sort(latencies);
        int timed = (int) Math.ceil(finished * TIMED_SHARE);
        return String.format(
            Locale.ROOT,
            "{\"count\": %d, \"failures\": %d, \"unfinished\": %d, \"per_s\": %.1f,"
                + " \"p50_ms\": %.3f, \"p99_ms\": %.3f}",
            finished, failed, sent.get() - finished - failed,
            timed == 0 ? 0 : timed * 1e9 / timesNs[timed - 1],
            percentileMs(latencies, 0.5), percentileMs(latencies, 0.99));
    }

    private static double percentileMs(long[] sortedNs, double share) {
        return sortedNs.length == 0 ? 0 : sortedNs[(int) Math.ceil(sortedNs.length * share) - 1] / 1e6;
    }
}
