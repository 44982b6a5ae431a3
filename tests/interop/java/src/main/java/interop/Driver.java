package interop;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageAccessor;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.remoting.RPCHook;

/** The remoting client, driven by the commands that chaos/apache/driver.py describes. */
public final class Driver {
    private static final PrintStream OUTPUT = new PrintStream(System.out, true, UTF_8);
    private static final int POP_INVISIBLE_MS = 5_000;

    private final Map<String, DefaultMQPushConsumer> consumers = new ConcurrentHashMap<>();
    private final Map<Integer, CompletableFuture<String>> answers = new ConcurrentHashMap<>();
    private final AtomicInteger callbacks = new AtomicInteger();
    private volatile TransactionMQProducer producer;

    public static void main(String[] arguments) {
        System.setOut(System.err);
        Driver driver = new Driver();
        ExecutorService threads = Executors.newCachedThreadPool();
        new BufferedReader(new InputStreamReader(System.in, UTF_8)).lines()
            .forEach(line -> threads.execute(() -> driver.serve(JSON.parseObject(line))));
        System.exit(0);
    }

    private void serve(JSONObject command) {
        if (command.containsKey("answer")) {
            answers.remove(command.getInteger("callback")).complete(command.getString("answer"));
            return;
        }
        try {
            write(Map.of("id", command.get("id"), "result", run(command)));
        } catch (Exception error) {
            write(Map.of("id", command.get("id"), "error", error.toString()));
        }
    }

    private Object run(JSONObject command) throws Exception {
        switch (command.getString("op")) {
            case "open" -> {
                if (command.getString("kind").equals("producer")) {
                    openProducer(command);
                } else {
                    openConsumer(command);
                }
            }
            case "send" -> {
                return send(command);
            }
            case "recall" -> producer.recallMessage(command.getString("topic"), command.getString("handle"));
            case "close" -> consumers.remove(command.getString("client")).shutdown();
            default -> throw new IllegalArgumentException(command.getString("op"));
        }
        return Map.of();
    }

    private void openProducer(JSONObject command) throws Exception {
        producer = new TransactionMQProducer("driver", signer(command));
        producer.setNamesrvAddr(command.getString("endpoints"));
        producer.setTransactionListener(new TransactionListener() {
            @Override
            public LocalTransactionState executeLocalTransaction(Message message, Object decision) {
                return state((String) decision);
            }

            @Override
            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                return state(ask(command.getString("client"), message));
            }
        });
        producer.start();
    }

    /** Returns null if the command has no credentials. */
    private static RPCHook signer(JSONObject command) {
        return !command.containsKey("user") ? null
            : new AclClientRPCHook(new SessionCredentials(command.getString("user"), command.getString("secret")));
    }

    private static LocalTransactionState state(String decision) {
        return decision.equals("UNKNOWN") ? LocalTransactionState.UNKNOW
            : LocalTransactionState.valueOf(decision + "_MESSAGE");
    }

    /** The kind is push, orderly or pop, whose request mode the caller sets. A failed message is redelivered after one second. */
    private void openConsumer(JSONObject command) throws Exception {
        String client = command.getString("client");
        String kind = command.getString("kind");
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(
            command.getString("group"), signer(command), new AllocateMessageQueueAveragely());
        consumer.setNamesrvAddr(command.getString("endpoints"));
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setConsumeThreadMin(2);
        consumer.setMaxReconsumeTimes(command.getIntValue("retries_max"));
        consumer.subscribe(command.getString("topic"), command.getString("tags"));
        if (kind.equals("pop")) {
            consumer.setClientRebalance(false);
            consumer.setPopInvisibleTime(POP_INVISIBLE_MS);
        }
        if (kind.equals("orderly")) {
            consumer.registerMessageListener((MessageListenerOrderly) (messages, context) ->
                ask(client, messages.getFirst()).equals("SUCCESS") ? ConsumeOrderlyStatus.SUCCESS
                    : ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT);
        } else {
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                context.setDelayLevelWhenNextConsume(1);
                return ask(client, messages.getFirst()).equals("SUCCESS") ? ConsumeConcurrentlyStatus.CONSUME_SUCCESS
                    : ConsumeConcurrentlyStatus.RECONSUME_LATER;
            });
        }
        try {
            consumer.start();
        } catch (Exception error) {
            consumer.shutdown(); // Otherwise, another attempt would find the group registered.
            throw error;
        }
        consumers.put(client, consumer);
    }

    /** Sends the keys in `batch` together, or else one message. */
    private Object send(JSONObject command) throws Exception {
        Message message = message(command, command.getString("key"));
        SendResult result;
        if (command.containsKey("batch")) {
            List<Message> batch = new ArrayList<>();
            command.getJSONArray("batch").forEach(key -> batch.add(message(command, (String) key)));
            result = producer.send(batch);
        } else if (command.containsKey("decision")) {
            result = producer.sendMessageInTransaction(message, command.getString("decision"));
        } else if (command.containsKey("group")) {
            result = producer.send(message,
                (queues, sent, group) -> queues.get(Math.floorMod(group.hashCode(), queues.size())),
                command.getString("group"));
        } else {
            result = producer.send(message);
        }
        if (result.getSendStatus() != SendStatus.SEND_OK) {
            throw new IllegalStateException("the status is " + result.getSendStatus());
        }
        return Map.of("handle", String.valueOf(result.getRecallHandle()));
    }

    private static Message message(JSONObject command, String key) {
        Message message = new Message(command.getString("topic"), command.getString("tag"), key, key.getBytes(UTF_8));
        if (command.containsKey("due_s")) {
            message.setDeliverTimeMs(command.getLongValue("due_s") * 1000);
        }
        if (command.containsKey("priority")) {
            MessageAccessor.putProperty(message, "_SYS_MSG_PRIORITY_", command.getString("priority"));
        }
        return message;
    }

    private String ask(String client, MessageExt message) {
        int number = callbacks.incrementAndGet();
        CompletableFuture<String> answer = new CompletableFuture<>();
        answers.put(number, answer);
        write(Map.of("callback", number, "client", client, "message", Map.of(
            "key", message.getKeys(),
            "body", new String(message.getBody(), UTF_8),
            "attempt", message.getReconsumeTimes() + 1)));
        return answer.join();
    }

    private static void write(Map<String, Object> line) {
        OUTPUT.println(JSON.toJSONString(line));
    }
}
