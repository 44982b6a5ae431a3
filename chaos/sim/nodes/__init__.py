"""A deterministic simulation of complete brokers.

It runs the real ledger, broker and name server code on a simulated network, disk and clock, in a
single thread. `python -m chaos.sim.nodes --seed 42` repeats a run exactly. Unlike `chaos.sim`, it
also covers the code around the Raft core: sockets, frames, the log writer, recovery, snapshots,
consume queues and responses.
"""
