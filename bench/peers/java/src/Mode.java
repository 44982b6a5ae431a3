/** What a load does with its messages. */
enum Mode {
    SEND, SEND_CHINESE, PUSH, POP, DELAYED, TRANSACTION, FIFO;

    static final int IN_FLIGHT = 64;

    boolean consumes() {
        return this != SEND && this != SEND_CHINESE;
    }

    long delayMs() {
        return this == DELAYED ? 1_500 : 0;
    }

    /** A transactional send blocks, so it needs a thread for each message in flight. */
    int senderThreads() {
        return this == TRANSACTION ? IN_FLIGHT : 1;
    }

    /**
     * Limits the messages that have been sent but not consumed, so that the producer cannot starve
     * the consumer. Delayed messages need room for everything that is sent during the delay.
     */
    int unfinishedMax() {
        return this == DELAYED ? 40_000 : 2_000;
    }
}
