"""Gives the ledger the secrets with which the members of a broker group prove the cluster key.

See also: `dledger_py.ledger.peers.member_proof` for when the proof is required.
"""

from collections.abc import Sequence

from attrs import frozen

from dledger_py.access.guard import Guard
from dledger_py.broker.state.feature_level import MEMBER_PROOF
from dledger_py.broker.state.machine import ReplicatedState


@frozen(eq=False)
class ClusterMemberKeys:
    """The ledger's `MemberKeys`, which follow the key file and the feature level."""

    _guard: Guard
    _state: ReplicatedState

    def secrets(self) -> Sequence[bytes]:
        return self._guard.keys.member_secrets if self._guard.keys else ()

    def is_enforced(self) -> bool:
        return self._guard.enforces

    def is_group_upgraded(self) -> bool:
        return self._state.feature_level.has(MEMBER_PROOF)
