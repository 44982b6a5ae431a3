"""Runs the same workloads against our cluster and against other systems: `make bench NAME=peers`.

Each system consists of three server processes and stores its data in a scratch directory. The C
load generator (`bench/generator`) speaks each system's native protocol, and drives one system at a
time. The `java` package runs whole workloads with Apache's Java clients.
docs/internals/benchmarks.md describes each system's durability guarantee and how the results are
computed.

`peer` defines the common interface, which is implemented by `ours`, `rocketmq_master`, `rocketmq`,
`rabbitmq`, `nats` and `kafka`. `workloads` defines the generator's workloads, `rounds` runs them,
and `report` and `picture` present the results.
"""
