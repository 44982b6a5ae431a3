"""Returns the effect of `groups.reset` and `groups.clone` without changing any offsets.

The brokers count it, and this module adds up their numbers and describes them.

See also: docs/decisions/previews-of-resets.md.
"""

from collections.abc import Awaitable, Iterator, Mapping
from contextlib import suppress
from typing import Final

from attrs import asdict, frozen

from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.consumers.reset_estimates import estimate_moves
from dledger_py.admin.costs.check import Consequence, Cost, Note, or_unknown
from dledger_py.admin.costs.unfinished import counted
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.missing_groups import partial_results
from dledger_py.admin.requests.requester import ask_for, map_concurrently, preferred_address
from dledger_py.client.errors import AccessDenied, ClientError, ResponseError
from dledger_py.remoting.commands.resets import PreviewReset, QueueMove, ResetEffects
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.values.times import MARKER_MAX

NO_OFFSET: Final = -1


@frozen(kw_only=True)
class OffsetMove(QueueMove):
    """What a reset does in one queue of a broker group."""

    broker_name: str

    @property
    def is_known(self) -> bool:
        """Whether the new offset is known. Otherwise, the counts mean nothing."""
        return self.after is not None

    @property
    def is_empty_level(self) -> bool:
        """Whether the queue is a priority level in which no message is repeated or skipped."""
        return self.priority is not None and not self.repeated and not self.skipped


@frozen(kw_only=True)
class ResetPreview:
    """What a reset or a copy of offsets does in all broker groups."""

    request: PreviewReset
    effects: Mapping[str, ResetEffects]
    """The effects by the name of the broker group."""
    estimated: tuple[str, ...] = ()
    """The broker groups that cannot preview a reset, so that their effects are estimates."""

    @property
    def moves(self) -> tuple[OffsetMove, ...]:
        """The moves, sorted by broker group and queue."""
        return tuple(
            OffsetMove(broker_name=name, **asdict(move))
            for name, effects in sorted(self.effects.items())
            for move in effects.queues
        )

    @property
    def is_known(self) -> bool:
        """Whether all new offsets are known."""
        return all(move.after is not None for move in self._queues())

    @property
    def repeated(self) -> int:
        """The number of messages that the group has already received, and will receive again."""
        return sum(move.repeated for move in self._queues())

    @property
    def skipped(self) -> int:
        """The number of unfinished messages that the group will not receive, retries included."""
        return sum(move.skipped for move in self._queues()) + self.skipped_copies

    @property
    def skipped_copies(self) -> int:
        """The number of skipped retries that are not in the topic's queues."""
        return sum(effects.skipped_copies for effects in self.effects.values())

    @property
    def consequences(self) -> list[Consequence]:
        """What the change skips, what it does to retries, and how exact the numbers are."""
        return [*map(Cost, self._costs()), *map(Note, (*self._retry_notes(), *self._caveats()))]

    def _queues(self) -> Iterator[QueueMove]:
        return (move for effects in self.effects.values() for move in effects.queues)

    def _costs(self) -> Iterator[str]:
        request, parts, change = self.request, self.effects.values(), _describe(self.request)
        if not self.is_known and not _is_full_replay(request):
            yield f"{change} may skip unfinished messages in lite topics, which were not counted."
        elif self.is_known and self.skipped:
            bound = "" if all(part.is_exact for part in parts) else "up to "
            text = f"{change} skips {bound}{counted(self.skipped, 'unfinished message')}"
            if dropped := sum(part.dropped_retries for part in parts):
                text += f". This includes {counted(dropped, 'failed message')} whose retry it drops"
            yield f"{text}."
        is_purge = request.timestamp < 0 and request.queue_id < 0
        is_uncounted = self.estimated or not all(part.are_retries_complete for part in parts)
        if is_purge and is_uncounted and not (request.lite_topic or request.src_group):
            yield f"{change} may drop retries of pop consumers that could not be counted."

    def _retry_notes(self) -> Iterator[str]:
        parts = self.effects.values()
        is_complete = all(part.are_retries_complete for part in parts)
        bound = "" if is_complete else "at least "
        if count := sum(part.replaced_retries for part in parts):
            yield (
                f"The replay replaces the waiting retry of {bound}"
                f"{counted(count, 'failed message')}."
            )
        if count := sum(part.kept_retries for part in parts):
            verb = "keeps" if is_complete else "may keep"
            yield f"The group {verb} the retry of {counted(count, 'failed message')}."
            if doubled := sum(part.doubled_retries for part in parts):
                yield (
                    f"It receives {bound}{doubled:,} of those twice, as the repeated message and "
                    "as the retry."
                )
            elif not is_complete and self.repeated:
                yield "It may receive some of those twice, because not all could be examined."

    def _caveats(self) -> Iterator[str]:
        parts = self.effects.values()
        if self.estimated:
            yield (
                f"The numbers for {', '.join(self.estimated)} are estimated from offsets, so they "
                "include messages that the group filters out, and omit its retries."
            )
        if any(part.is_broadcast for part in parts):
            yield (
                "The consumers broadcast, so each keeps its own offsets. The numbers are those of "
                "the consumer that has pulled last, and a reset may not reach the others."
            )
        if self.is_known and not all(part.is_exact for part in parts):
            yield "The brokers had no time to read every message, so the numbers are upper bounds."
        if any(
            not part.is_filter_known and any(move.repeated or move.skipped for move in part.queues)
            for part in parts
        ):
            yield (
                "No consumer of the group is subscribed to the topic at the moment. If the group "
                "has a filter, the numbers are upper bounds."
            )


async def preview_reset(
    admin: BaseAdmin,
    group: str,
    topic: str,
    at_ms: int,
    *,
    queue_id: int = -1,
    offset: int = NO_OFFSET,
    broker_name: str | None = None,
    lite_topic: str | None = None,
) -> ResetPreview:
    """Preview a call of `groups.reset` with the same arguments.

    **Raises** NoRoute if the topic does not exist, UnknownName if the lite topic does not exist or
    a broker group lacks the consumer group, and ResponseError if a broker would reject the reset.
    """
    request = PreviewReset(
        group=group,
        topic=topic,
        timestamp=at_ms,
        queue_id=queue_id,
        offset=None if offset == NO_OFFSET else offset,
        lite_topic=lite_topic,
    )
    preview = await _preview(admin, request, broker_name)
    if lite_topic is not None and not preview.moves:
        raise UnknownName(f"lite topic {lite_topic!r} does not exist")
    if queue_id >= 0 and not preview.moves:
        raise UnknownName(f"consumer group {group!r} has no queue {queue_id} in topic {topic!r}")
    return preview


async def preview_clone(
    admin: BaseAdmin, source: str, destination: str, topic: str, *, offline: bool
) -> ResetPreview:
    """Preview a call of `groups.clone`. The errors are those of `preview_reset`."""
    request = PreviewReset(group=destination, topic=topic, src_group=source, offline=offline)
    return await _preview(admin, request, None)


async def costs_of_reset(
    admin: BaseAdmin,
    group: str,
    topic: str,
    at_ms: int,
    *,
    queue_id: int = -1,
    offset: int = NO_OFFSET,
    broker_name: str | None = None,
    lite_topic: str | None = None,
) -> list[Consequence]:
    """Return the consequences of a reset. The arguments and errors are those of `preview_reset`."""
    request = PreviewReset(
        group=group, topic=topic, timestamp=at_ms, offset=None if offset == NO_OFFSET else offset
    )
    preview = preview_reset(
        admin,
        group,
        topic,
        at_ms,
        queue_id=queue_id,
        offset=offset,
        broker_name=broker_name,
        lite_topic=lite_topic,
    )
    if not _is_full_replay(request):
        return await or_unknown(_describe(request), _consequences(preview))
    with suppress(ClientError, UnknownName), partial_results():  # This reset skips nothing.
        return await _consequences(preview)
    return []


async def costs_of_clone(
    admin: BaseAdmin, source: str, destination: str, topic: str, *, offline: bool
) -> list[Consequence]:
    """Return the consequences of a copy of offsets."""
    change = _describe(PreviewReset(group=destination, topic=topic, src_group=source))
    preview = preview_clone(admin, source, destination, topic, offline=offline)
    return await or_unknown(change, _consequences(preview))


async def _consequences(preview: Awaitable[ResetPreview]) -> list[Consequence]:
    return (await preview).consequences


def _is_full_replay(request: PreviewReset) -> bool:
    return request.offset is None and 0 <= request.timestamp <= MARKER_MAX


def _describe(request: PreviewReset) -> str:
    if request.src_group:
        return f"Copying the offsets of {request.src_group} in {request.topic} to {request.group}"
    return f"Resetting {request.group} in {request.topic}"


async def _preview(
    admin: BaseAdmin, request: PreviewReset, broker_name: str | None
) -> ResetPreview:
    hosts = await admin.topic_hosts(request.topic, broker_name)
    addresses = {broker.broker_name: preferred_address(broker) for broker in hosts}
    effects, estimated = dict[str, ResetEffects](), list[str]()

    async def add(name: str) -> None:
        try:
            effects[name] = await ask_for(admin, addresses[name], request, ResetEffects)
        except ResponseError as error:
            if error.code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST:
                return
            # With access control, a broker denies the requests that it does not know.
            is_unknown = error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED
            if not (is_unknown or isinstance(error, AccessDenied)):
                raise
            if (moves := await estimate_moves(admin, name, addresses[name], request)) is not None:
                effects[name] = ResetEffects(queues=moves)
                estimated.append(name)

    await map_concurrently(addresses, add)
    if lacking := sorted(addresses.keys() - effects.keys()):
        raise UnknownName(
            f"consumer group {request.group!r} does not exist in {', '.join(lacking)}; "
            "create it there with updateSubGroup"
        )
    return ResetPreview(request=request, effects=effects, estimated=tuple(sorted(estimated)))
