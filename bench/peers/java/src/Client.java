/** A producer for one system and, if the load has one, a consumer. */
interface Client {
    /** Receives the events of a client. Its methods are called from the library's threads. */
    interface Listener {
        void stored(byte[] body);

        void failed(byte[] body, Throwable error);

        void consumed(byte[] body);
    }

    /** Creates and starts a client. The topic and the consumer group have the same name. */
    interface Factory {
        Client open(Mode mode, String topic, String address, Listener listener) throws Exception;
    }

    /** Sends a message. The result goes to the listener, unless this method throws. */
    void send(long number, byte[] body) throws Exception;
}
