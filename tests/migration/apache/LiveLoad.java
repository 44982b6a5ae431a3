import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.List;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.client.producer.*;
import org.apache.rocketmq.client.producer.selector.SelectMessageQueueByHash;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * Produces and consumes every kind of message, for check_live.py.
 *
 * <p>The arguments are the name server address and the topics. The program prints "sent TOPIC N" for
 * each acknowledged message, "failed TOPIC N" for each failed send, and "got TOPIC N" for each consumed
 * message. It reads the commands "pause TOPIC", "resume TOPIC" and "namesrv ADDRESS", and confirms
 * each one with "done".
 */
public class LiveLoad {
    static final int KEYS = 5;
    static final int QUEUES = 3;
    static final int TIMEOUT_MS = 30_000;
    static final java.util.Set<String> paused = java.util.concurrent.ConcurrentHashMap.newKeySet();

    public static void main(String[] arguments) throws Exception {
        List<String> topics = List.of(arguments).subList(1, arguments.length);
        TransactionMQProducer producer = new TransactionMQProducer("producers");
        configure(producer, arguments[0]);
        producer.setSendMsgTimeout(TIMEOUT_MS);
        producer.setTransactionListener(new TransactionListener() {
            public LocalTransactionState executeLocalTransaction(Message message, Object unused) {
                return number(message) % 2 == 0
                    ? LocalTransactionState.COMMIT_MESSAGE : LocalTransactionState.UNKNOW;
            }

            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                return LocalTransactionState.COMMIT_MESSAGE;
            }
        });
        producer.start();
        DefaultMQPushConsumer consumer = null;
        for (String topic : topics) {
            consumer = consume(topic, arguments[0]);
        }
        for (String topic : topics) {
            paused.add(topic);
            new Thread(() -> produce(producer, topic)).start();
        }
        BufferedReader commands = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = commands.readLine()) != null; System.out.println("done")) {
            String[] words = line.split(" ");
            if (words[0].equals("pause")) {
                paused.add(words[1]);
                synchronized (words[1].intern()) { } // Wait for the send that is in progress.
            } else if (words[0].equals("resume")) {
                paused.remove(words[1]);
            } else {
                consumer.getDefaultMQPushConsumerImpl().getmQClientFactory().getMQClientAPIImpl()
                    .updateNameServerAddressList(words[1]);
            }
        }
        Runtime.getRuntime().halt(0);
    }

    static void configure(ClientConfig client, String namesrv) {
        client.setNamesrvAddr(namesrv);
        client.setInstanceName("load");
        client.setPollNameServerInterval(1000);
        client.setHeartbeatBrokerInterval(2000);
        client.setPersistConsumerOffsetInterval(1000);
        client.setMqClientApiTimeout(TIMEOUT_MS);
    }

    static int number(Message message) {
        return Integer.parseInt(new String(message.getBody(), StandardCharsets.UTF_8));
    }

    static void produce(TransactionMQProducer producer, String topic) {
        for (int number = 0; ; ) {
            synchronized (topic.intern()) {
                if (!paused.contains(topic)) {
                    try {
                        send(producer, topic, number);
                        System.out.println("sent " + topic + " " + number++);
                    } catch (Exception error) {
                        String reason = error.toString().replace('\n', ' ');
                        System.out.println("failed " + topic + " " + number++ + " " + reason);
                    }
                }
            }
            java.util.concurrent.locks.LockSupport.parkNanos(200_000_000);
        }
    }

    static void send(TransactionMQProducer producer, String topic, int number) throws Exception {
        Message message = new Message(topic, String.valueOf(number).getBytes(StandardCharsets.UTF_8));
        message.setKeys(String.valueOf(number));
        if (topic.equals("Delayed")) {
            message.setDelayTimeLevel(3);
        } else if (topic.equals("Timers")) {
            message.getProperties().put("TIMER_DELAY_MS", "12000");
        }
        if (topic.equals("Ordered")) {
            producer.send(message, new SelectMessageQueueByHash(), number % KEYS);
        } else if (topic.equals("Transactions")) {
            producer.sendMessageInTransaction(message, null);
        } else {
            producer.send(message);
        }
    }

    static DefaultMQPushConsumer consume(String topic, String namesrv) throws Exception {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer("of" + topic);
        configure(consumer, namesrv);
        consumer.setConsumeThreadMin(2);
        consumer.subscribe(topic, "*");
        // Reflection is needed because releases 4 and 5 differ here.
        if (topic.equals("Broadcast")) {
            Class<?> model = consumer.getMessageModel().getClass();
            consumer.getClass().getMethod("setMessageModel", model)
                .invoke(consumer, model.getField("BROADCASTING").get(null));
        } else if (topic.equals("Popped")) {
            consumer.getClass().getMethod("setClientRebalance", boolean.class).invoke(consumer, false);
            consumer.getClass().getMethod("setPopInvisibleTime", long.class).invoke(consumer, 6000);
        }
        if (topic.equals("Ordered")) {
            consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                System.out.println("got " + topic + " " + number(messages.get(0)));
                return ConsumeOrderlyStatus.SUCCESS;
            });
        } else {
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                MessageExt message = messages.get(0);
                boolean fails = topic.equals("Retried") || topic.equals("Popped") && number(message) % 4 == 0;
                if (fails && message.getReconsumeTimes() == 0) {
                    context.setDelayLevelWhenNextConsume(2);
                    return ConsumeConcurrentlyStatus.RECONSUME_LATER;
                }
                System.out.println("got " + topic + " " + number(message));
                return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
            });
        }
        consumer.start();
        // A broadcasting consumer starts at the end of a queue, so it must get there before the producer.
        while (topic.equals("Broadcast")
            && consumer.getDefaultMQPushConsumerImpl().getRebalanceImpl().getProcessQueueTable().size() < QUEUES) {
            Thread.sleep(50);
        }
        return consumer;
    }
}
