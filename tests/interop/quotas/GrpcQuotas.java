import java.time.Duration;
import java.util.Map;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientException;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.StaticSessionCredentialsProvider;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.Message;
import org.apache.rocketmq.client.apis.producer.Producer;

/**
 * Exceeds a user's quotas with Apache's gRPC client: {@code java GrpcQuotas.java PROXY USER SECRET}.
 *
 * Prints "STEP MILLISECONDS DETAIL" for each call that fails.
 */
public final class GrpcQuotas {
    public static void main(String[] arguments) throws Exception {
        ClientServiceProvider provider = ClientServiceProvider.loadService();
        ClientConfiguration configuration = ClientConfiguration.newBuilder()
            .setEndpoints(arguments[0])
            .setCredentialProvider(new StaticSessionCredentialsProvider(arguments[1], arguments[2]))
            .setRequestTimeout(Duration.ofSeconds(30))
            .enableSsl(false)
            .build();
        Producer producer = provider.newProducerBuilder()
            .setClientConfiguration(configuration).setTopics("Orders").build();
        Message message = provider.newMessageBuilder().setTopic("Orders").setBody(new byte[1000]).build();
        producer.send(message);
        long start = System.nanoTime();
        try {
            producer.send(message);
        } catch (ClientException error) {
            report("send", start, error);
        }
        SimpleConsumer consumer = provider.newSimpleConsumerBuilder()
            .setClientConfiguration(configuration)
            .setConsumerGroup("billing")
            .setAwaitDuration(Duration.ofSeconds(10))
            .setSubscriptionExpressions(Map.of("Orders", FilterExpression.SUB_ALL))
            .build();
        consumer.ack(consumer.receive(1, Duration.ofSeconds(60)).getFirst());
        start = System.nanoTime();
        try {
            consumer.receive(1, Duration.ofSeconds(60));
        } catch (ClientException error) {
            report("receive", start, error);
        }
        System.exit(0); // the client leaves threads behind
    }

    private static void report(String step, long start, Exception error) {
        System.out.println("> " + step + " " + (System.nanoTime() - start) / 1_000_000 + " " + error);
    }
}
