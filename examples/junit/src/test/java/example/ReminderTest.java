package example;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;

import java.time.Duration;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** Tests delays with Apache's remoting client, which stays connected for all tests. */
class ReminderTest {
    static final DevBroker broker =
            new DevBroker(System.getProperty("dledger.control", "127.0.0.1:8190"));
    static final DefaultMQProducer producer = new DefaultMQProducer("shop");
    static final DefaultMQPushConsumer consumer = new DefaultMQPushConsumer("mailer");
    static final BlockingQueue<String> received = new LinkedBlockingQueue<>();

    @BeforeAll
    static void connect() throws Exception {
        broker.reset(); // The first HTTP request also shows the broker its remapped address.
        producer.setNamesrvAddr(broker.address);
        producer.setSendMsgTimeout(30_000); // A JVM that has just started is slow.
        producer.setMqClientApiTimeout(30_000);
        producer.start();
        producer.send(reminder("ready")); // This creates the topic.

        consumer.setNamesrvAddr(broker.address);
        consumer.subscribe("Reminders", "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            messages.forEach(message -> received.add(new String(message.getBody(), UTF_8)));
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        assertEquals("ready", received.poll(60, SECONDS));
    }

    @AfterAll
    static void disconnect() {
        consumer.shutdown();
        producer.shutdown();
    }

    @BeforeEach
    void reset() throws Exception {
        broker.reset();
        received.clear();
    }

    @Test
    void aReminderArrivesAfterTwoHours() throws Exception {
        Message message = reminder("pay");
        message.setDelayTimeSec(Duration.ofHours(2).toSeconds());
        producer.send(message);

        broker.advance(Duration.ofMinutes(119));
        assertNull(received.poll(50, MILLISECONDS));
        broker.advance(Duration.ofMinutes(1));
        assertEquals("pay", received.poll(10, SECONDS));
    }

    @Test
    void aDeliveryTimeComesFromTheRealClock() throws Exception {
        broker.advance(Duration.ofHours(5));
        Message message = reminder("renew");
        message.setDeliverTimeMs(System.currentTimeMillis() + Duration.ofHours(2).toMillis());
        producer.send(message);

        broker.advance(Duration.ofMinutes(119));
        assertNull(received.poll(50, MILLISECONDS));
        broker.advance(Duration.ofMinutes(1));
        assertEquals("renew", received.poll(10, SECONDS));
    }

    @Test
    void aResetDiscardsPendingReminders() throws Exception {
        Message message = reminder("stale");
        message.setDelayTimeSec(60);
        producer.send(message);

        broker.reset();
        broker.advance(Duration.ofHours(1));
        producer.send(reminder("fresh"));
        assertEquals("fresh", received.poll(10, SECONDS));
        assertNull(received.poll(50, MILLISECONDS));
    }

    static Message reminder(String text) {
        return new Message("Reminders", text.getBytes(UTF_8));
    }
}
