"""A deterministic simulation of a cluster of Raft cores.

The package simulates the network, the disks and faults, and checks the invariants after every
event. Time is simulated, all randomness is seeded, and there is no I/O, so `python -m chaos.sim
--seed 42 --profile hell` repeats a run exactly.
"""
