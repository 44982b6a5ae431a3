"""Lists the chunks of the archive that cannot be read, and gives them up."""

from attrs import evolve, frozen

from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.requester import (
    Requester,
    ask_for,
    ask_for_optional,
    map_concurrently,
    preferred_address,
)
from dledger_py.remoting.commands.lost_chunks import (
    EXAMINATION_TIMEOUT_S,
    ChunkList,
    ChunkLoss,
    GetUnreadableChunks,
    GiveUpChunk,
    UnreadableChunk,
)
from dledger_py.remoting.wire.codes import ResponseCode


@frozen
class ChunkAdmin(Requester):
    """Manages the chunks that cannot be read."""

    async def unreadable_chunks(self, *, cluster: str | None = None) -> list[UnreadableChunk]:
        """Return the chunks that any reachable member has found to be missing or damaged."""
        request = GetUnreadableChunks()
        none_code = ResponseCode.REQUEST_CODE_NOT_SUPPORTED  # Apache's brokers
        addresses = map(preferred_address, await self.broker_groups(cluster))
        parts = await map_concurrently(
            addresses, lambda at: ask_for_optional(self, at, request, ChunkList, none_code)
        )
        return [chunk for part in filter(None, parts) for chunk in part.chunks]

    async def examine_chunk(self, broker_name: str, chunk: str) -> ChunkLoss:
        """Read every copy of a chunk, and return what giving it up would lose. Nothing is changed.

        **Raises** UnknownName if the broker group does not exist.
        """
        return await _ask_about(self, broker_name, GetUnreadableChunks(chunk=chunk))

    async def give_up_chunk(
        self, broker_name: str, chunk: str, *, lost_messages_max: int
    ) -> ChunkLoss:
        """Delete a chunk's unreadable messages permanently, and keep its intact ones.

        *lost_messages_max* confirms the loss that `examine_chunk` has reported.

        **Raises** ResponseError if more messages would be lost, or if an intact copy exists.
        """
        request = GiveUpChunk(chunk=chunk, lost_messages_max=lost_messages_max)
        return await _ask_about(self, broker_name, request)


async def _ask_about(
    requester: Requester, broker_name: str, request: GetUnreadableChunks | GiveUpChunk
) -> ChunkLoss:
    groups = (await requester.cluster_routes()).broker_addr_table
    if broker_name not in groups:
        raise UnknownName(
            f"broker group {broker_name!r} is not registered (registered groups: "
            f"{', '.join(sorted(groups)) or 'none'})"
        )
    address = preferred_address(groups[broker_name])
    patient = evolve(requester, timeout_s=max(requester.timeout_s, EXAMINATION_TIMEOUT_S))
    return await ask_for(patient, address, request, ChunkLoss)
