"""A gRPC server on Trio, using HTTP/2 with or without TLS.

The package is independent of both RocketMQ and protobuf.
"""
