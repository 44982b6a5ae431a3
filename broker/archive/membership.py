"""Keeps every local chunk on a majority of the voters while the voters change.

A learner becomes a voter only when it has every local chunk. A voter is removed only when a
majority of the remaining voters have every local chunk. A chunk that no responding member has is
ignored, so that lost members can still be replaced. Indexes do not matter, because the bucket has a
copy.

A learner must also be able to read the bucket, unless no voter can. An outage of the bucket
therefore does not prevent the replacement of a member.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import structlog
import trio
from attrs import define, field

from dledger_py.archive.chunk_format import chunk_name
from dledger_py.broker.archive.channel import Kind, PeerRequest, open_peer
from dledger_py.broker.context import BrokerContext
from dledger_py.ledger.repair.fetch_client import FetchFailed

log = structlog.get_logger()

QUERY_TIMEOUT_S: Final = 1.5
"""How long a member may take to report its chunks. After that, it counts as having none."""

PROBE_TIMEOUT_S: Final = 3.0
"""How long a member may take to reach the bucket. Other automatic changes wait meanwhile."""

RETRY_INTERVAL_S: Final = 0.5
REMOVAL_WAIT_S: Final = 1.0
"""How long a removal waits for members that are fetching chunks. Admin clients wait for 5 s."""


@define(eq=False)
class ArchiveGuard:
    """The archive's part of the ledger's `MembershipGuard` (see `leadership.move_guard`)."""

    broker: BrokerContext
    _objections: dict[str, tuple[float, str]] = field(factory=dict, init=False)
    """For each waiting learner, the time of the next check and the last objection."""

    async def new_voter_objection(self, learner: str) -> str | None:
        retry_at, objection = self._objections.get(learner, (float("-inf"), ""))
        if trio.current_time() < retry_at:
            return objection
        if bucket_objection := await self._bucket_objection(learner):
            return bucket_objection
        names = self._local_chunks()
        lacking = set(names) - await self._inventory(learner, names)
        if lacking and not lacking & await self._inventory(self.broker.config.node, names):
            inventories = await self._inventories(self.broker.ledger.members.names, names)
            lacking &= set().union(*inventories.values())
        lacking |= set(self._local_chunks()).difference(names)
        if not lacking:
            self._objections.pop(learner, None)
            return None
        if not objection:
            log.info("archive.promotion_delayed", member=learner, missing_chunks=len(lacking))
        objection = f"{learner} has not yet copied {len(lacking)} of the archive's chunks"
        self._objections[learner] = (trio.current_time() + RETRY_INTERVAL_S, objection)
        return objection

    async def removal_objection(self, member: str) -> str | None:
        deadline = trio.current_time() + REMOVAL_WAIT_S
        while True:
            objection = await self._check_removal(member)
            if objection is None or trio.current_time() >= deadline:
                return objection
            await trio.sleep(RETRY_INTERVAL_S)

    async def _check_removal(self, member: str) -> str | None:
        voters, names = self.broker.ledger.members.voters, self._local_chunks()
        remaining = [voter for voter in voters if voter != member]
        if member not in voters or not remaining:
            return None
        # The member to remove is often dead, so it is asked only if its chunks matter.
        inventories = await self._inventories(remaining, names)
        scarce = [
            name
            for name in names
            if 2 * sum(name in held for held in inventories.values()) <= len(remaining)
        ]
        existing = (await self._inventory(member, scarce)).union(*inventories.values())
        at_risk = existing.intersection(scarce) | set(self._local_chunks()).difference(names)
        if not at_risk:
            return None
        behind = [voter for voter in remaining if not at_risk <= inventories[voter]]
        return (
            f"without {member}, {len(at_risk)} chunks of the archive would be on less than a "
            f"majority of the voters; wait until they have been copied to {', '.join(behind)} "
            "(see 'dledger health')"
        )

    async def _bucket_objection(self, learner: str) -> str | None:
        broker, members = self.broker, self.broker.ledger.members
        if not broker.archive.has_bucket:
            return None
        if learner in members.standbys:  # Its site may use a replica (see `standby_objects`).
            return None
        if learner in members.voters or (failure := await self._bucket_failure(learner)) is None:
            return None
        for voter in sorted(members.voters, key=lambda name: name != broker.config.node):
            if await self._bucket_failure(voter) is None:
                return (
                    f"{learner} cannot read the bucket, although {voter} can ({failure}); check "
                    "its archive.endpoint and its credentials"
                )
        return None

    async def _bucket_failure(self, member: str) -> str | None:
        """Return the reason why a member cannot read the bucket, or None if it can."""
        with trio.move_on_after(PROBE_TIMEOUT_S):
            try:
                if member == self.broker.config.node:
                    await self.broker.archive.probe_bucket()
                else:
                    async with open_peer(self.broker.ledger, member) as connection:
                        await connection.call(PeerRequest(Kind.PROBE))
            except (FetchFailed, OSError) as error:
                return str(error)
            return None
        return f"no response within {PROBE_TIMEOUT_S:g} s"

    def _local_chunks(self) -> list[str]:
        """Return the local chunks that are recorded, or are about to be."""
        chunks = self.broker.state.archive.chunks.values()
        recorded = (chunk_name(chunk.id) for chunk in chunks if not chunk.in_bucket)
        return [*recorded, *self.broker.archive.unrecorded.values()]

    async def _inventories(
        self, members: Sequence[str], names: Sequence[str]
    ) -> dict[str, set[str]]:
        inventories: dict[str, set[str]] = {member: set() for member in members}

        async def query(member: str) -> None:
            inventories[member] = await self._inventory(member, names)

        if names:
            async with trio.open_nursery() as nursery:
                for member in members:
                    nursery.start_soon(query, member)
        return inventories

    async def _inventory(self, member: str, names: Sequence[str]) -> set[str]:
        broker = self.broker
        if names:
            with trio.move_on_after(QUERY_TIMEOUT_S), suppress(FetchFailed, OSError):
                if member == broker.config.node:
                    await broker.archive.load()
                    return broker.archive.held.intersection(names)
                async with open_peer(broker.ledger, member) as connection:
                    return await connection.inventory(names)
        return set()
