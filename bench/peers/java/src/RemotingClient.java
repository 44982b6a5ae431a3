import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.impl.MQClientAPIImpl;
import org.apache.rocketmq.client.impl.factory.MQClientInstance;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageRequestMode;
import org.apache.rocketmq.remoting.protocol.route.BrokerData;

/** Runs loads with Apache's remoting client. The address of a system is that of its name server. */
public final class RemotingClient implements Client, TransactionListener {
    /** Background requests must outlast the time for which a system is paused. */
    private static final int TIMEOUT_MS = 30_000;

    private static final long HEARTBEAT_RETRY_MS = 100;

    private final Mode mode;
    private final String topic;
    private final Listener listener;
    private final TransactionMQProducer producer;

    public static void main(String[] arguments) {
        System.setProperty("com.rocketmq.remoting.client.closeSocketIfTimeout", "false");
        Driver.serve(arguments, RemotingClient::new);
    }

    private RemotingClient(Mode mode, String topic, String namesrv, Listener listener) throws Exception {
        this.mode = mode;
        this.topic = topic;
        this.listener = listener;
        producer = new TransactionMQProducer(topic + "-producer");
        producer.setNamesrvAddr(namesrv);
        producer.setMqClientApiTimeout(TIMEOUT_MS);
        producer.setSendMsgTimeout(TIMEOUT_MS);
        producer.setTransactionListener(this);
        producer.start();
        if (mode.consumes()) {
            startConsumer(namesrv);
        }
    }

    private void startConsumer(String namesrv) throws Exception {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(topic);
        consumer.setNamesrvAddr(namesrv);
        consumer.setMqClientApiTimeout(TIMEOUT_MS);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(topic, "*");
        if (mode == Mode.POP) {
            switchGroupToPop();
            consumer.setClientRebalance(false);
        }
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            messages.forEach(message -> listener.consumed(message.getBody()));
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        // The first heartbeat is skipped if it collides with the periodic one, and the next one
        // follows only after 30 s.
        MQClientInstance instance = consumer.getDefaultMQPushConsumerImpl().getmQClientFactory();
        while (!instance.sendHeartbeatToAllBrokerWithLock()) {
            Thread.sleep(HEARTBEAT_RETRY_MS);
        }
        instance.rebalanceImmediately();
    }

    private void switchGroupToPop() throws Exception {
        MQClientAPIImpl api = producer.getDefaultMQProducerImpl().getMqClientFactory().getMQClientAPIImpl();
        for (BrokerData group : api.getTopicRouteInfoFromNameServer(topic, TIMEOUT_MS).getBrokerDatas()) {
            for (String address : group.getBrokerAddrs().values()) {
                api.setMessageRequestMode(address, topic, topic, MessageRequestMode.POP, 0, TIMEOUT_MS);
            }
        }
    }

    @Override
    public void send(long number, byte[] body) throws Exception {
        boolean chinese = mode == Mode.SEND_CHINESE;
        Message message = new Message(topic, chinese ? "已支付" : "paid", "order-" + number, body);
        message.putUserProperty("amount", Long.toString(number % 100));
        message.putUserProperty("region", chinese ? "华东" : "eu");
        if (mode == Mode.DELAYED) {
            message.setDelayTimeMs(mode.delayMs());
        }
        if (mode == Mode.TRANSACTION) {
            report(body, producer.sendMessageInTransaction(message, null));
            return;
        }
        producer.send(message, new SendCallback() {
            @Override
            public void onSuccess(SendResult result) {
                report(body, result);
            }

            @Override
            public void onException(Throwable error) {
                listener.failed(body, error);
            }
        });
    }

    private void report(byte[] body, SendResult result) {
        if (result.getSendStatus() == SendStatus.SEND_OK) {
            listener.stored(body);
        } else {
            listener.failed(body, new IllegalStateException("the status is " + result.getSendStatus()));
        }
    }

    @Override
    public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
        return LocalTransactionState.COMMIT_MESSAGE;
    }

    @Override
    public LocalTransactionState checkLocalTransaction(MessageExt message) {
        return LocalTransactionState.COMMIT_MESSAGE;
    }
}
