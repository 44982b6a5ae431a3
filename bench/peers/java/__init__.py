"""Whole workloads with Apache's Java clients, against our cluster and RocketMQ's master and slaves.

`loads` defines the loads, and `src/` contains the Java programs, which `driver` builds and
controls. `bursts` measures one burst, `rounds` alternates between the systems, and `report`
presents the results. docs/internals/benchmarks.md describes the method.
"""
