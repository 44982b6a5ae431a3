import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONArray;
import com.alibaba.fastjson.JSONObject;
import com.alibaba.fastjson.serializer.SerializerFeature;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.io.PrintWriter;
import java.io.StringWriter;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Base64;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.zip.CRC32;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.PullResult;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.client.impl.MQClientAPIImpl;
import org.apache.rocketmq.client.impl.MQClientManager;
import org.apache.rocketmq.client.impl.factory.MQClientInstance;
import org.apache.rocketmq.client.producer.*;
import org.apache.rocketmq.common.message.*;

/**
 * Runs Apache's Java client for application.py. Each input line is a JSON request that names one of
 * the public methods, and each output line is a response. Features of release 5 are reached by
 * reflection, so that this file also compiles with release 4.
 */
@SuppressWarnings("deprecation")
public class Application implements TransactionListener {
    static final int TIMEOUT_MS = 30_000;

    final List<MessageExt> described = new ArrayList<>();
    final List<Object> received = new CopyOnWriteArrayList<>();
    final Map<String, DefaultMQPushConsumer> consumers = new ConcurrentHashMap<>();
    final List<String> checked = new CopyOnWriteArrayList<>();
    final Map<String, LocalTransactionState> verdicts = new ConcurrentHashMap<>();
    String namesrv;
    TransactionMQProducer producer;
    DefaultMQPullConsumer reader;

    public static void main(String[] arguments) throws Exception {
        PrintStream output = new PrintStream(System.out, true, StandardCharsets.UTF_8);
        System.setOut(System.err);
        Application application = new Application();
        var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line; (line = input.readLine()) != null; ) {
            JSONObject request = JSON.parseObject(line), response = new JSONObject();
            try {
                Method method = Application.class.getMethod(request.getString("method"), JSONObject.class);
                response.put("result", method.invoke(application, request));
            } catch (ReflectiveOperationException error) {
                StringWriter trace = new StringWriter();
                (error.getCause() == null ? error : error.getCause()).printStackTrace(new PrintWriter(trace));
                response.put("error", trace.toString());
            }
            output.println(JSON.toJSONString(
                response, SerializerFeature.DisableCircularReferenceDetect));
        }
        Runtime.getRuntime().halt(0);
    }

    public void connect(JSONObject request) throws Exception {
        namesrv = request.getString("namesrv");
        producer = configure(new TransactionMQProducer("producers"));
        producer.setTransactionListener(this);
        producer.setSendMsgTimeout(TIMEOUT_MS);
        producer.setRetryTimesWhenSendFailed(0);
        producer.start();
        reader = configure(new DefaultMQPullConsumer("reader"));
        reader.start();
    }

    /** Calls a method of MQClientAPIImpl. If it has a callback, waits for the callback's result. */
    public Object api(JSONObject request) throws Exception {
        JSONArray given = request.getJSONArray("arguments");
        for (Method method : MQClientAPIImpl.class.getMethods()) {
            Class<?>[] types = method.getParameterTypes();
            if (!method.getName().equals(request.getString("name")) || types.length != given.size()) {
                continue;
            }
            CompletableFuture<Object> outcome = null;
            Object[] arguments = new Object[types.length];
            for (int i = 0; i < types.length; i++) {
                if (types[i].getName().endsWith("Callback")) {
                    arguments[i] = callback(types[i], outcome = new CompletableFuture<>());
                } else if (types[i] == MessageExt.class) {
                    arguments[i] = described.get(given.getIntValue(i));
                } else {
                    arguments[i] = JSON.parseObject(JSON.toJSONString(given.get(i)), types[i]);
                }
            }
            Object result = method.invoke(instance().getMQClientAPIImpl(), arguments);
            result = outcome == null ? result : outcome.get();
            if (result != null && result.getClass().getSimpleName().equals("PopResult")) {
                return describe((List<?>) result.getClass().getMethod("getMsgFoundList").invoke(result));
            }
            return result;
        }
        throw new NoSuchMethodException(request.getString("name"));
    }

    public Object send(JSONObject request) throws Exception {
        List<Message> messages = new ArrayList<>();
        for (Object fields : request.getJSONArray("messages")) {
            messages.add(message((JSONObject) fields));
        }
        MessageQueue queue = request.getObject("queue", MessageQueue.class);
        return messages.size() == 1 ? producer.send(messages.get(0), queue) : producer.send(messages, queue);
    }

    public Object sendInTransaction(JSONObject request) throws Exception {
        Message message = message(request.getJSONObject("message"));
        decide(request);
        return producer.sendMessageInTransaction(message, null);
    }

    /** Sets the state of a local transaction, which the producer reports whenever it is asked. */
    public void decide(JSONObject request) {
        verdicts.put(request.getString("label"), LocalTransactionState.valueOf(request.getString("verdict")));
    }

    public Object checked(JSONObject request) {
        return checked;
    }

    public Object recall(JSONObject request) throws Exception {
        return DefaultMQProducer.class.getMethod("recallMessage", String.class, String.class)
            .invoke(producer, request.getString("topic"), request.getString("handle"));
    }

    /** Fetches a topic's route, and announces the producer so that the broker can check transactions. */
    public void heartbeat(JSONObject request) {
        instance().updateTopicRouteInfoFromNameServer(request.getString("topic"));
        instance().sendHeartbeatToAllBrokerWithLock();
    }

    public Object pull(JSONObject request) throws Exception {
        MessageQueue queue = request.getObject("queue", MessageQueue.class);
        PullResult result = reader.pull(queue, "*", request.getLongValue("offset"), 32, TIMEOUT_MS);
        return Map.of(
            "messages", describe(result.getMsgFoundList()), "next", result.getNextBeginOffset(),
            "min", result.getMinOffset(), "max", result.getMaxOffset());
    }

    public Object query(JSONObject request) throws Exception {
        String topic = request.getString("topic"), key = request.getString("key");
        return describe(producer.queryMessage(topic, key, 32, 0, Long.MAX_VALUE).getMessageList());
    }

    /** Starts a push consumer that accepts every message. */
    public void subscribe(JSONObject request) throws Exception {
        String group = request.getString("group");
        DefaultMQPushConsumer consumer = configure(new DefaultMQPushConsumer(group));
        consumer.setConsumeThreadMin(1);
        consumer.subscribe(request.getString("topic"), request.getString("tags"));
        if (request.getString("mode").equals("pop")) {
            // The consumer only pops if the broker has this request mode for the group.
            DefaultMQPushConsumer.class.getMethod("setClientRebalance", boolean.class).invoke(consumer, false);
        }
        if (request.getString("mode").equals("orderly")) {
            consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                received.add(Map.of("group", group, "messages", describe(messages)));
                return ConsumeOrderlyStatus.SUCCESS;
            });
        } else {
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                received.add(Map.of("group", group, "messages", describe(messages)));
                return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
            });
        }
        consumer.start();
        consumers.put(group, consumer);
    }

    /** Shuts down the push consumer of a group, which commits its offsets. */
    public void unsubscribe(JSONObject request) {
        consumers.remove(request.getString("group")).shutdown();
    }

    public Object received(JSONObject request) {
        List<Object> all = new ArrayList<>(received);
        return all.subList(request.getIntValue("start"), all.size());
    }

    @Override
    public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
        return verdicts.get(message.getUserProperty("label"));
    }

    @Override
    public LocalTransactionState checkLocalTransaction(MessageExt message) {
        String label = message.getUserProperty("label");
        LocalTransactionState verdict = verdicts.getOrDefault(label, LocalTransactionState.UNKNOW);
        checked.add(label);
        return verdict;
    }

    <T extends ClientConfig> T configure(T client) {
        client.setNamesrvAddr(namesrv);
        client.setInstanceName("application");
        client.setPersistConsumerOffsetInterval(500);
        client.setMqClientApiTimeout(TIMEOUT_MS);
        return client;
    }

    MQClientInstance instance() {
        return MQClientManager.getInstance().getOrCreateMQClientInstance(producer);
    }

    static Object callback(Class<?> type, CompletableFuture<Object> outcome) {
        return Proxy.newProxyInstance(type.getClassLoader(), new Class<?>[] {type}, (proxy, method, values) -> {
            if (values[0] instanceof Throwable) {
                outcome.completeExceptionally((Throwable) values[0]);
            } else {
                outcome.complete(values[0]);
            }
            return null;
        });
    }

    static Message message(JSONObject fields) {
        Message message = new Message(fields.getString("topic"), Base64.getDecoder().decode(fields.getString("body")));
        message.setFlag(fields.getIntValue("flag"));
        fields.getJSONObject("properties").forEach((key, value) -> MessageAccessor.putProperty(message, key, (String) value));
        return message;
    }

    static long crc32(byte[] body) {
        CRC32 checksum = new CRC32();
        checksum.update(body);
        return checksum.getValue();
    }

    synchronized List<Object> describe(List<?> messages) {
        List<Object> descriptions = new ArrayList<>();
        for (Object item : messages == null ? List.of() : messages) {
            MessageExt message = (MessageExt) item;
            JSONObject fields = new JSONObject();
            fields.put("handle", described.size());
            fields.put("topic", message.getTopic());
            fields.put("queue", message.getQueueId());
            fields.put("offset", message.getQueueOffset());
            fields.put("position", message.getCommitLogOffset());
            fields.put("id", message.getMsgId());
            fields.put("flag", message.getFlag());
            fields.put("body_crc32", crc32(message.getBody()));
            fields.put("born_ms", message.getBornTimestamp());
            fields.put("born_host", String.valueOf(message.getBornHost()));
            fields.put("stored_ms", message.getStoreTimestamp());
            fields.put("received_ms", System.currentTimeMillis());
            fields.put("reconsume_times", message.getReconsumeTimes());
            fields.put("properties", Map.copyOf(message.getProperties()));
            described.add(message);
            descriptions.add(fields);
        }
        return descriptions;
    }
}
