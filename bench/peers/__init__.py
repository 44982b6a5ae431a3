"""Runs the same workloads against our cluster and against other systems: `make bench-peers`.

The systems run one at a time on this machine. Each consists of three server processes and stores
its data in a scratch directory. The C load generator (`bench/generator`) speaks each system's
native protocol. docs/performance.md describes each system's durability guarantee and how the
results are computed.

`peer` defines the common interface, which is implemented by `ours`, `rocketmq`, `rabbitmq`, `nats`
and `kafka`. `workloads` defines the workloads, `measure` reads CPU time and memory, `rounds` runs
the workloads, and `report` and `picture` present the results.
"""
