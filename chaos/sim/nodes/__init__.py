"""A deterministic simulation of complete brokers.

The simulation runs the real ledger, broker and name server code in a single thread, with a
simulated network, disk and clock. `python -m chaos.sim.nodes --seed 42` repeats a run exactly.
Unlike `chaos.sim`, this package also covers the code around the Raft core: sockets, frames, the log
writer, recovery, snapshots, consume queues and responses.
"""
