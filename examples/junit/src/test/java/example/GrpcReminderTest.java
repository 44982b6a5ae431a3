package example;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.MessageBuilder;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** Tests delays and invisible times with Apache's gRPC client. */
class GrpcReminderTest {
    static final String TOPIC = "GrpcReminders";
    static final Duration INVISIBLE_TIME = Duration.ofMinutes(10);
    static final DevBroker broker =
            new DevBroker(System.getProperty("dledger.control", "127.0.0.1:8190"));
    static final ClientServiceProvider provider = ClientServiceProvider.loadService();
    static Producer producer;
    static SimpleConsumer consumer;

    @BeforeAll
    static void connect() throws Exception {
        ClientConfiguration configuration = ClientConfiguration.newBuilder()
                .setEndpoints(System.getProperty("dledger.grpc", "127.0.0.1:8081"))
                .setRequestTimeout(Duration.ofSeconds(30)) // A JVM that has just started is slow.
                .build();
        producer = provider.newProducerBuilder()
                .setClientConfiguration(configuration)
                .setTopics(TOPIC)
                .build();
        consumer = provider.newSimpleConsumerBuilder()
                .setClientConfiguration(configuration)
                .setConsumerGroup("grpc-mailer")
                .setSubscriptionExpressions(Map.of(TOPIC, FilterExpression.SUB_ALL))
                .setAwaitDuration(Duration.ofSeconds(1))
                .build();
    }

    @AfterAll
    static void disconnect() throws Exception {
        consumer.close();
        producer.close();
    }

    @BeforeEach
    void reset() throws Exception {
        broker.reset();
    }

    @Test
    void aDeliveryTimestampComesFromTheRealClock() throws Exception {
        broker.advance(Duration.ofHours(5));
        long inTwoHours = System.currentTimeMillis() + Duration.ofHours(2).toMillis();
        producer.send(reminder().setDeliveryTimestamp(inTwoHours).build());

        broker.advance(Duration.ofMinutes(119));
        assertEquals(List.of(), consumer.receive(1, INVISIBLE_TIME));
        broker.advance(Duration.ofMinutes(1));
        consumer.ack(receiveOne());
    }

    @Test
    void anUnacknowledgedMessageIsDeliveredAgain() throws Exception {
        producer.send(reminder().build());
        assertEquals(1, receiveOne().getDeliveryAttempt());

        broker.advance(INVISIBLE_TIME.plusSeconds(1));
        MessageView again = receiveOne();
        assertEquals(2, again.getDeliveryAttempt());
        consumer.ack(again);
    }

    static MessageBuilder reminder() {
        return provider.newMessageBuilder().setTopic(TOPIC).setBody("pay".getBytes(UTF_8));
    }

    static MessageView receiveOne() throws Exception {
        List<MessageView> messages = consumer.receive(1, INVISIBLE_TIME);
        assertEquals(1, messages.size());
        return messages.getFirst();
    }
}
