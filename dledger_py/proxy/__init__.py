"""RocketMQ 5's gRPC service, implemented as a stateless client of brokers and name servers."""
