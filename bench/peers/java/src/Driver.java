import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.FutureTask;

/**
 * Connects to several systems, and runs bursts of one load on command.
 *
 * <p>The arguments are MODE, TOPIC and one ADDRESS for each system. Each line of the standard input
 * has the form "ADDRESS SECONDS RATE". The program prints one line of JSON when it is ready and one
 * for each burst. It exits when its input is closed.
 */
final class Driver implements Client.Listener {
    private static final long DRAIN_TIMEOUT_MS = 30_000;

    // A probe is a short burst that reaches every queue.
    private static final double PROBE_S = 0.2;
    private static final double PROBE_RATE_PER_S = 200;
    private static final long PROBE_TIMEOUT_MS = 1_500;
    private static final int PROBES_MAX = 50;

    private final Mode mode;
    private Client client;
    private volatile Burst burst;

    private Driver(Mode mode) {
        this.mode = mode;
        this.burst = new Burst(mode, 0, 0);
    }

    static void serve(String[] arguments, Client.Factory factory) {
        int status = 0;
        try {
            runCommands(connectAll(arguments, factory));
        } catch (Throwable error) {
            error.printStackTrace();
            status = 1;
        }
        Runtime.getRuntime().halt(status); // A clean shutdown would wait for the long polls.
    }

    private static Map<String, Driver> connectAll(String[] arguments, Client.Factory factory)
            throws Exception {
        Map<String, Driver> drivers = new HashMap<>();
        List<FutureTask<Void>> probes = new ArrayList<>();
        for (int i = 2; i < arguments.length; i++) {
            Driver driver = new Driver(Mode.valueOf(arguments[0]));
            String address = arguments[i];
            driver.client = factory.open(driver.mode, arguments[1], address, driver);
            drivers.put(address, driver);
            FutureTask<Void> probe = new FutureTask<>(() -> driver.awaitDelivery(address));
            probes.add(probe);
            new Thread(probe, "probe").start();
        }
        for (FutureTask<Void> probe : probes) {
            probe.get();
        }
        return drivers;
    }

    private static void runCommands(Map<String, Driver> drivers) throws Exception {
        System.out.println("{}");
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line; (line = input.readLine()) != null; ) {
            String[] words = line.split(" ");
            Driver driver = drivers.get(words[0]);
            driver.run(Double.parseDouble(words[1]), Double.parseDouble(words[2]), DRAIN_TIMEOUT_MS);
            System.out.println(driver.burst.toJson());
        }
    }

    /** Waits until the system accepts messages and the consumer has been assigned its queues. */
    private Void awaitDelivery(String address) throws InterruptedException {
        for (int i = 0; i < PROBES_MAX; i++) {
            if (run(PROBE_S, PROBE_RATE_PER_S, PROBE_TIMEOUT_MS)) {
                return null;
            }
            System.err.println("incomplete probe of " + address + ": " + burst.toJson());
        }
        throw new IllegalStateException(address + " did not finish any probe");
    }

    private boolean run(double seconds, double ratePerS, long drainTimeoutMs) throws InterruptedException {
        burst = new Burst(mode, seconds, ratePerS);
        return burst.run(client, drainTimeoutMs);
    }

    @Override
    public void stored(byte[] body) {
        burst.stored(body);
    }

    @Override
    public void failed(byte[] body, Throwable error) {
        burst.failed(body, error);
    }

    @Override
    public void consumed(byte[] body) {
        burst.consumed(body);
    }
}
