"""The messages of `apache.rocketmq.v2`, generated from Apache RocketMQ's protocol definition.

The definition (github.com/apache/rocketmq-apis) is copyright The Apache Software Foundation, under
the Apache License 2.0. Its protobuf package is renamed so that Apache's Python client can be
imported in the same process. This does not affect the wire format. Run `generate.sh` to regenerate
the files.
"""
