package interop;

import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.PushConsumer;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.Message;
import org.apache.rocketmq.client.apis.message.MessageBuilder;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.apis.producer.Transaction;
import org.apache.rocketmq.client.apis.producer.TransactionResolution;

/**
 * The client of RocketMQ 5 behind a proxy: CHECK ENDPOINT. Each check needs a topic and a group of its
 * own name. Prints what is wrong, one line each, and ends with 1 then.
 */
public final class Checks {
    private static final Duration INVISIBLE = Duration.ofSeconds(10); // the least a proxy allows
    private static final int DEADLINE_S = 60;

    private final ClientServiceProvider provider = ClientServiceProvider.loadService();
    private final ClientConfiguration configuration;
    private final String name;
    private final List<String> problems = Collections.synchronizedList(new ArrayList<>());

    private Checks(String name, String endpoint) {
        this.name = name;
        this.configuration = ClientConfiguration.newBuilder()
            .setEndpoints(endpoint)
            .enableSsl(false)
            .setRequestTimeout(Duration.ofSeconds(10))
            .build();
    }

    public static void main(String[] arguments) throws Exception {
        Checks checks = new Checks(arguments[0], arguments[1]);
        switch (arguments[0]) {
            case "acknowledge" -> checks.acknowledge();
            case "order" -> checks.order();
            case "delay" -> checks.delay();
            case "transaction" -> checks.transaction();
            default -> throw new IllegalArgumentException(arguments[0]);
        }
        checks.problems.forEach(System.out::println);
        System.exit(checks.problems.isEmpty() ? 0 : 1);
    }

    /** What is acknowledged does not come again; what is not comes again when its time is over. */
    private void acknowledge() throws Exception {
        Set<String> sent = new HashSet<>();
        try (Producer producer = producer(); SimpleConsumer consumer = simpleConsumer()) {
            for (int n = 0; n < 20; n++) {
                producer.send(message("m" + n).build());
                sent.add("m" + n);
            }
            Set<String> received = new HashSet<>();
            boolean left = false;
            long deadline = deadline();
            while (received.size() < sent.size() && System.nanoTime() < deadline) {
                for (MessageView each : consumer.receive(8, INVISIBLE)) {
                    if (!left) {
                        left = true; // the first one is left alone
                        continue;
                    }
                    consumer.ack(each);
                    if (!received.add(body(each))) {
                        problems.add(body(each) + " came again although it was acknowledged");
                    }
                }
            }
            expect(sent, received, "received");
            for (MessageView each : consumer.receive(8, INVISIBLE)) {
                problems.add(body(each) + " came again although all were acknowledged");
            }
        }
    }

    /** Messages of one group come one after the other, also behind one that failed at first. */
    private void order() throws Exception {
        int groups = 3;
        int each = 10;
        Map<String, List<Integer>> seen = new ConcurrentHashMap<>();
        Set<String> failed = ConcurrentHashMap.newKeySet();
        CountDownLatch all = new CountDownLatch(groups * each);
        try (Producer producer = producer(); PushConsumer consumer = pushConsumer(view -> {
            String group = view.getMessageGroup().orElse("none");
            int number = Integer.parseInt(body(view));
            if (number == 4 && failed.add(group)) {
                return ConsumeResult.FAILURE;
            }
            seen.computeIfAbsent(group, key -> Collections.synchronizedList(new ArrayList<>())).add(number);
            all.countDown();
            return ConsumeResult.SUCCESS;
        })) {
            for (int n = 0; n < each; n++) {
                for (int group = 0; group < groups; group++) {
                    producer.send(message(Integer.toString(n)).setMessageGroup("g" + group).build());
                }
            }
            all.await(DEADLINE_S, TimeUnit.SECONDS);
        }
        Map<String, List<Integer>> wanted = new HashMap<>();
        for (int group = 0; group < groups; group++) {
            List<Integer> numbers = new ArrayList<>();
            for (int n = 0; n < each; n++) {
                numbers.add(n);
            }
            wanted.put("g" + group, numbers);
        }
        expect(wanted, seen, "consumed");
    }

    private void delay() throws Exception {
        long due = System.currentTimeMillis() + 5_000;
        try (Producer producer = producer(); SimpleConsumer consumer = simpleConsumer()) {
            producer.send(message("later").setDeliveryTimestamp(due).build());
            MessageView received = receiveOne(consumer);
            if (received != null && System.currentTimeMillis() < due - 1_000) {
                problems.add("it came " + (due - System.currentTimeMillis()) + " ms early");
            }
        }
    }

    /** Committed, rolled back, and left open, to be asked about. */
    private void transaction() throws Exception {
        Set<String> received = new HashSet<>();
        try (Producer producer = provider.newProducerBuilder()
                .setClientConfiguration(configuration)
                .setTopics(name)
                .setTransactionChecker(view -> TransactionResolution.COMMIT)
                .build();
            SimpleConsumer consumer = simpleConsumer()) {
            for (String how : new String[] {"committed", "rolled back", "asked about"}) {
                Transaction transaction = producer.beginTransaction();
                producer.send(message(how).build(), transaction);
                if (how.equals("committed")) {
                    transaction.commit();
                } else if (how.equals("rolled back")) {
                    transaction.rollback();
                }
            }
            for (int n = 0; n < 2; n++) {
                MessageView view = receiveOne(consumer);
                if (view != null) {
                    received.add(body(view));
                }
            }
        }
        expect(Set.of("committed", "asked about"), received, "received");
    }

    private MessageView receiveOne(SimpleConsumer consumer) throws Exception {
        long deadline = deadline();
        while (System.nanoTime() < deadline) {
            for (MessageView view : consumer.receive(1, INVISIBLE)) {
                consumer.ack(view);
                return view;
            }
        }
        problems.add("nothing was received within " + DEADLINE_S + " s");
        return null;
    }

    private Producer producer() throws Exception {
        return provider.newProducerBuilder().setClientConfiguration(configuration).setTopics(name).build();
    }

    private SimpleConsumer simpleConsumer() throws Exception {
        return provider.newSimpleConsumerBuilder()
            .setClientConfiguration(configuration)
            .setConsumerGroup(name)
            .setAwaitDuration(Duration.ofSeconds(15))
            .setSubscriptionExpressions(Map.of(name, FilterExpression.SUB_ALL))
            .build();
    }

    private PushConsumer pushConsumer(org.apache.rocketmq.client.apis.consumer.MessageListener listener)
        throws Exception {
        return provider.newPushConsumerBuilder()
            .setClientConfiguration(configuration)
            .setConsumerGroup(name)
            .setSubscriptionExpressions(Map.of(name, FilterExpression.SUB_ALL))
            .setMessageListener(listener)
            .build();
    }

    private MessageBuilder message(String body) {
        return provider.newMessageBuilder().setTopic(name).setKeys(body.replace(' ', '-'))
            .setBody(body.getBytes(StandardCharsets.UTF_8));
    }

    private void expect(Object wanted, Object found, String what) {
        if (!wanted.equals(found)) {
            problems.add(what + " " + found + " instead of " + wanted);
        }
    }

    private static String body(MessageView view) {
        return StandardCharsets.UTF_8.decode(view.getBody().duplicate()).toString();
    }

    private static long deadline() {
        return System.nanoTime() + TimeUnit.SECONDS.toNanos(DEADLINE_S);
    }
}
