"""Planted bugs (mutants) that show which mistakes the simulator catches.

Each mutant replaces one decision in or around the core with a mistake that a Raft implementation
has made. If a mutant survives its seeds, a fault profile or a check has stopped working.
"""

from chaos.sim.mutants.consensus import CONSENSUS
from chaos.sim.mutants.leases import LEASES
from chaos.sim.mutants.membership import MEMBERSHIP
from chaos.sim.mutants.mutant import Mutant
from chaos.sim.mutants.retention import RETENTION

MUTANTS: tuple[Mutant, ...] = (*CONSENSUS, *MEMBERSHIP, *RETENTION, *LEASES)
