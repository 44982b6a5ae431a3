"""Runs the same workloads against our cluster and against other systems: `make bench-peers`.

Each system runs as three server processes on this machine, one system at a time, with its data in a
scratch directory. The C load generator (`bench/generator`) speaks each system's native protocol.
docs/performance.md describes each system's durability guarantee and how the results are computed.

`peer` defines the interface to a system, which `ours`, `rocketmq`, `rabbitmq`, `nats` and `kafka`
implement. `workloads` defines the workloads, `measure` reads CPU time and memory, `rounds` runs the
workloads, and `report` and `picture` present the results.
"""
