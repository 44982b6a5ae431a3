import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.client.producer.selector.SelectMessageQueueByHash;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * Sends in every mode at the client's defaults: {@code java SendModes.java NAMESRV TOPIC QUEUES}.
 *
 * Prints "ready" when each mode has sent some messages. A line on standard input then starts the
 * count, and the program prints "MODE SENT FAILED MOVED" for each mode. MOVED counts the keys that
 * were stored in another queue than they would be without a write-only name.
 */
public final class SendModes {
    private static final List<String> MODES =
        List.of("sync", "async", "transaction", "one-way", "by-key");
    private static final int COUNTED_SENDS = 200;
    private static final int INTERVAL_MS = 10;

    private static volatile boolean disturbed;

    public static void main(String[] arguments) throws Exception {
        int queues = Integer.parseInt(arguments[2]);
        TransactionMQProducer producer = new TransactionMQProducer(arguments[1]);
        producer.setNamesrvAddr(arguments[0]);
        producer.setTransactionListener(new Committer());
        producer.start();
        CountDownLatch warm = new CountDownLatch(MODES.size());
        CountDownLatch done = new CountDownLatch(MODES.size());
        for (String mode : MODES) {
            new Thread(() -> {
                count(producer, mode, arguments[1], queues, warm);
                done.countDown();
            }).start();
        }
        warm.await();
        System.out.println("ready");
        System.in.read();
        disturbed = true;
        done.await();
        System.exit(0); // the client leaves threads behind
    }

    /** Failures count from "ready" on: a cold JVM can exceed the timeout of its first sends. */
    private static void count(
        DefaultMQProducer producer, String mode, String topic, int queues, CountDownLatch warm) {
        int sent = 0;
        int succeeded = 0;
        int failed = 0;
        int moved = 0;
        for (int number = 0; sent < COUNTED_SENDS; number++) {
            Integer key = number % 2 == 0 ? number / 2 : -number / 2; // hash codes have both signs
            sent += disturbed ? 1 : 0;
            try {
                SendResult result = send(producer, mode, new Message(topic, new byte[1]), key);
                if (mode.equals("by-key")
                    && result.getMessageQueue().getQueueId() != Math.abs(key % queues)) {
                    moved++;
                }
                if (++succeeded == 4 * queues) {
                    warm.countDown();
                }
                Thread.sleep(INTERVAL_MS);
            } catch (Exception error) {
                failed += warm.getCount() == 0 ? 1 : 0;
                System.err.println(mode + ": " + error);
            }
        }
        System.out.println(mode + " " + sent + " " + failed + " " + moved);
    }

    private static SendResult send(
        DefaultMQProducer producer, String mode, Message message, Integer key) throws Exception {
        switch (mode) {
            case "async":
                CompletableFuture<SendResult> result = new CompletableFuture<>();
                producer.send(message, new SendCallback() {
                    @Override
                    public void onSuccess(SendResult sent) {
                        result.complete(sent);
                    }

                    @Override
                    public void onException(Throwable error) {
                        result.completeExceptionally(error);
                    }
                });
                return result.get();
            case "transaction":
                return producer.sendMessageInTransaction(message, null);
            case "one-way":
                producer.sendOneway(message);
                return null;
            case "by-key":
                return producer.send(message, new SelectMessageQueueByHash(), key);
            default:
                return producer.send(message);
        }
    }

    private static final class Committer implements TransactionListener {
        @Override
        public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
            return LocalTransactionState.COMMIT_MESSAGE;
        }

        @Override
        public LocalTransactionState checkLocalTransaction(MessageExt message) {
            return LocalTransactionState.COMMIT_MESSAGE;
        }
    }
}
