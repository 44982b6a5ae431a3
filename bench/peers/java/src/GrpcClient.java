import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.Map;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.message.MessageBuilder;
import org.apache.rocketmq.client.apis.producer.Producer;

/** Runs loads with Apache's gRPC client, without TLS. The address of a system is that of a proxy. */
public final class GrpcClient implements Client {
    /** Background requests must outlast the time for which a system is paused. */
    private static final Duration TIMEOUT = Duration.ofSeconds(30);

    private static final int MESSAGE_GROUPS = 1_000;

    private final ClientServiceProvider provider = ClientServiceProvider.loadService();
    private final Mode mode;
    private final String topic;
    private final Listener listener;
    private final Producer producer;

    public static void main(String[] arguments) {
        Driver.serve(arguments, GrpcClient::new);
    }

    private GrpcClient(Mode mode, String topic, String proxy, Listener listener) throws Exception {
        this.mode = mode;
        this.topic = topic;
        this.listener = listener;
        ClientConfiguration configuration = ClientConfiguration.newBuilder()
            .setEndpoints(proxy)
            .enableSsl(false)
            .setRequestTimeout(TIMEOUT)
            .build();
        producer = provider.newProducerBuilder().setClientConfiguration(configuration).setTopics(topic).build();
        if (mode.consumes()) {
            startConsumer(configuration);
        }
    }

    private void startConsumer(ClientConfiguration configuration) throws Exception {
        provider.newPushConsumerBuilder()
            .setClientConfiguration(configuration)
            .setConsumerGroup(topic)
            .setSubscriptionExpressions(Map.of(topic, FilterExpression.SUB_ALL))
            .setMessageListener(message -> {
                ByteBuffer buffer = message.getBody();
                byte[] body = new byte[buffer.remaining()];
                buffer.get(body);
                listener.consumed(body);
                return ConsumeResult.SUCCESS;
            })
            .build();
    }

    @Override
    public void send(long number, byte[] body) {
        MessageBuilder message =
            provider.newMessageBuilder().setTopic(topic).setTag("paid").setKeys("order-" + number).setBody(body);
        if (mode == Mode.FIFO) {
            message.setMessageGroup("customer-" + number % MESSAGE_GROUPS);
        }
        producer.sendAsync(message.build()).whenComplete((receipt, error) -> {
            if (error == null) {
                listener.stored(body);
            } else {
                listener.failed(body, error);
            }
        });
    }
}
