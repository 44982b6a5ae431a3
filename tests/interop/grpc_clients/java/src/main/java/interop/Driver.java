package interop;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.FieldNamingPolicy;
import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import java.io.BufferedReader;
import java.io.Closeable;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.StaticSessionCredentialsProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.ConsumeResultSuspend;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.FilterExpressionType;
import org.apache.rocketmq.client.apis.consumer.LitePushConsumer;
import org.apache.rocketmq.client.apis.consumer.LiteSimpleConsumer;
import org.apache.rocketmq.client.apis.consumer.MessageListener;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.apis.producer.SendReceipt;
import org.apache.rocketmq.client.apis.producer.Transaction;
import org.apache.rocketmq.client.apis.producer.TransactionResolution;

/** rocketmq-client-java, driven by the commands that chaos/apache/driver.py describes. */
public final class Driver {
    private static final class Command {
        int id, callback;
        long dueS, invisibleS;
        boolean half;
        Integer priority;
        String op, answer, client, kind, endpoints, user, secret;
        String topic, group, tags, sql, key, body, tag, note, messageId, handle, liteTopic;
    }

    private static final Gson JSON =
        new GsonBuilder().setFieldNamingPolicy(FieldNamingPolicy.LOWER_CASE_WITH_UNDERSCORES).create();
    private static final PrintStream OUTPUT = new PrintStream(System.out, true, UTF_8);

    private final ClientServiceProvider provider = ClientServiceProvider.loadService();
    private final Map<String, Closeable> clients = new ConcurrentHashMap<>();
    private final Set<String> liteClients = ConcurrentHashMap.newKeySet();
    private final Map<String, Transaction> transactions = new ConcurrentHashMap<>();
    private final Map<String, MessageView> received = new ConcurrentHashMap<>();
    private final Map<Integer, CompletableFuture<String>> answers = new ConcurrentHashMap<>();
    private final AtomicInteger callbacks = new AtomicInteger();

    public static void main(String[] arguments) {
        System.setOut(System.err);
        Driver driver = new Driver();
        ExecutorService threads = Executors.newCachedThreadPool();
        new BufferedReader(new InputStreamReader(System.in, UTF_8)).lines()
            .forEach(line -> threads.execute(() -> driver.serve(JSON.fromJson(line, Command.class))));
        System.exit(0);
    }

    private void serve(Command command) {
        if (command.answer != null) {
            answers.remove(command.callback).complete(command.answer);
            return;
        }
        try {
            write(Map.of("id", command.id, "result", run(command)));
        } catch (Exception | LinkageError error) {
            List<String> causes = new ArrayList<>();
            for (Throwable cause = error; cause != null; cause = cause.getCause()) {
                causes.add(cause.toString());
            }
            write(Map.of("id", command.id, "error", String.join("; ", causes)));
        }
    }

    private Object run(Command command) throws Exception {
        Closeable client = clients.get(command.client);
        MessageView view = received.get(command.client + command.messageId);
        Duration invisible = Duration.ofSeconds(command.invisibleS);
        if (liteClients.contains(command.client) && !command.op.equals("close")) {
            return runLite(client, command, view, invisible);
        }
        switch (command.op) {
            case "open" -> {
                clients.put(command.client, open(command));
                if (command.kind.startsWith("lite-")) {
                    liteClients.add(command.client);
                }
            }
            case "send" -> {
                return send((Producer) client, command);
            }
            case "commit" -> transactions.get(command.messageId).commit();
            case "rollback" -> transactions.get(command.messageId).rollback();
            case "recall" -> ((Producer) client).recallMessage(command.topic, command.handle);
            case "receive" -> {
                return remember(command.client, ((SimpleConsumer) client).receive(16, invisible));
            }
            case "ack" -> ((SimpleConsumer) client).ack(view);
            case "change" -> ((SimpleConsumer) client).changeInvisibleDuration(view, invisible);
            case "close" -> client.close();
            default -> throw new IllegalArgumentException(command.op);
        }
        return Map.of();
    }

    /** The lite consumers have no interface in common with each other or with other consumers. */
    private Object runLite(Closeable client, Command command, MessageView view, Duration invisible) throws Exception {
        switch ((client instanceof LitePushConsumer ? "push " : "") + command.op) {
            case "push subscribe" -> ((LitePushConsumer) client).subscribeLite(command.liteTopic);
            case "push unsubscribe" -> ((LitePushConsumer) client).unsubscribeLite(command.liteTopic);
            case "push subscriptions" -> {
                return ((LitePushConsumer) client).getLiteTopicSet();
            }
            case "subscribe" -> ((LiteSimpleConsumer) client).subscribeLite(command.liteTopic);
            case "unsubscribe" -> ((LiteSimpleConsumer) client).unsubscribeLite(command.liteTopic);
            case "subscriptions" -> {
                return ((LiteSimpleConsumer) client).getLiteTopicSet();
            }
            case "receive" -> {
                return remember(command.client, ((LiteSimpleConsumer) client).receive(16, invisible));
            }
            case "ack" -> ((LiteSimpleConsumer) client).ack(view);
            case "change" -> ((LiteSimpleConsumer) client).changeInvisibleDuration(view, invisible);
            default -> throw new IllegalArgumentException(command.op);
        }
        return Map.of();
    }

    private Object remember(String client, List<MessageView> views) {
        views.forEach(view -> received.put(client + view.getMessageId(), view));
        return views.stream().map(Driver::described).toArray();
    }

    private Closeable open(Command command) throws Exception {
        var config = ClientConfiguration.newBuilder().setEndpoints(command.endpoints)
            .setRequestTimeout(Duration.ofSeconds(10));
        if (command.user != null) {
            config.setCredentialProvider(new StaticSessionCredentialsProvider(command.user, command.secret));
        }
        if (command.kind.equals("producer")) {
            return provider.newProducerBuilder().setClientConfiguration(config.build()).setTopics(command.topic)
                .setTransactionChecker(view -> TransactionResolution.valueOf(ask(command.client, view))).build();
        }
        if (command.kind.equals("lite-simple")) {
            return provider.newLiteSimpleConsumerBuilder().setClientConfiguration(config.build())
                .setConsumerGroup(command.group).bindTopic(command.topic)
                .setAwaitDuration(Duration.ofSeconds(5)).build();
        }
        MessageListener listener = view -> (ConsumeResult) result(ask(command.client, view));
        if (command.kind.equals("lite-push")) {
            return provider.newLitePushConsumerBuilder().setClientConfiguration(config.build())
                .setConsumerGroup(command.group).bindTopic(command.topic).setMessageListener(listener).build();
        }
        var subscription = Map.of(command.topic, command.sql == null
            ? new FilterExpression(command.tags) : new FilterExpression(command.sql, FilterExpressionType.SQL92));
        if (command.kind.equals("simple")) {
            return provider.newSimpleConsumerBuilder().setClientConfiguration(config.build())
                .setConsumerGroup(command.group).setSubscriptionExpressions(subscription)
                .setAwaitDuration(Duration.ofSeconds(5)).build();
        }
        return provider.newPushConsumerBuilder().setClientConfiguration(config.build())
            .setConsumerGroup(command.group).setSubscriptionExpressions(subscription)
            .setMessageListener(listener).build();
    }

    /** Returns Object, because the verifier would otherwise load a class that the oldest release lacks. */
    private static Object result(String answer) {
        if (answer.equals("SUSPEND")) {
            return ConsumeResultSuspend.of(Duration.ofSeconds(2));
        }
        return answer.equals("SUCCESS") ? ConsumeResult.SUCCESS : ConsumeResult.FAILURE;
    }

    private Object send(Producer producer, Command command) throws Exception {
        var message = provider.newMessageBuilder().setTopic(command.topic).setKeys(command.key)
            .setTag(command.tag).addProperty("note", command.note).setBody(command.body.getBytes(UTF_8));
        if (command.group != null && !command.group.isEmpty()) {
            message.setMessageGroup(command.group);
        }
        if (command.liteTopic != null) {
            message.setLiteTopic(command.liteTopic);
        }
        if (command.priority != null) {
            message.setPriority(command.priority);
        }
        if (command.dueS != 0) {
            message.setDeliveryTimestamp(command.dueS * 1000);
        }
        SendReceipt receipt;
        if (command.half) {
            Transaction transaction = producer.beginTransaction();
            receipt = producer.send(message.build(), transaction);
            transactions.put(receipt.getMessageId().toString(), transaction);
        } else {
            receipt = producer.send(message.build());
        }
        // The oldest release has no recall handles.
        String handle = command.dueS == 0 ? "" : receipt.getRecallHandle();
        return Map.of("message_id", receipt.getMessageId().toString(), "handle", handle);
    }

    private String ask(String client, MessageView view) {
        int number = callbacks.incrementAndGet();
        CompletableFuture<String> answer = new CompletableFuture<>();
        answers.put(number, answer);
        write(Map.of("callback", number, "client", client, "message", described(view)));
        return answer.join();
    }

    private static Map<String, Object> described(MessageView view) {
        Map<String, Object> fields = new HashMap<>(Map.of(
            "message_id", view.getMessageId().toString(),
            "key", String.join(" ", view.getKeys()),
            "body", UTF_8.decode(view.getBody()).toString(),
            "tag", view.getTag().orElse(""),
            "note", view.getProperties().getOrDefault("note", ""),
            "group", view.getMessageGroup().orElse(""),
            "attempt", view.getDeliveryAttempt()));
        try {
            view.getLiteTopic().ifPresent(name -> fields.put("lite_topic", name));
            view.getPriority().ifPresent(priority -> fields.put("priority", priority));
        } catch (NoSuchMethodError error) {
            // The oldest release has neither field.
        }
        return fields;
    }

    private static void write(Map<String, Object> line) {
        OUTPUT.println(JSON.toJson(line));
    }
}
