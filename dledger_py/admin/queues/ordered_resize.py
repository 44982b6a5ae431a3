"""Changes a topic's queue list without reordering: pause, drain, publish, wait and reopen.

Invariants:
- The broker groups record every step, so any command can continue or reverse a resize.
- Each step has a higher version, and goes to the old list's first group before the others. That
  group accepts one step per version, so concurrent commands agree on the outcome.
- The highest version in any group applies. A group that has lost steps is given it again.
- No group reopens until its list has been in all routes for `route_wait_s`.

Sends must pause, because producers cache their routes and a broker cannot tell which queue list a
send has followed. Draining comes before publishing because it is the step that usually fails, and
until then the way back is immediate. The pause is not a permission, because a read-only topic
leaves the queue list, which moves keys, and producers do not retry that error. It has no expiry,
because a group that reopened by itself could do so while the others publish a different list.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

import anyio
from attrs import define, evolve, field, frozen

from dledger_py.admin.admin import Admin
from dledger_py.admin.queues import resizing, spreading
from dledger_py.admin.requests.addresses import expand_names
from dledger_py.admin.requests.missing_groups import NOT_RUNNING, GroupsMissing, unrouted_groups
from dledger_py.admin.requests.requester import (
    ask,
    ask_for,
    decode_response,
    map_concurrently,
    preferred_address,
)
from dledger_py.client.errors import AUTH_ERRORS, ClientError, Indefinite, Refused, ResponseError
from dledger_py.client.transport.retry import is_transient
from dledger_py.remoting.commands.attribute_names import MESSAGE_TYPE
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.operations import GetConsumerConnections, GetTopicStats
from dledger_py.remoting.commands.queue_lists import (
    format_queue_list,
    listed_hosts,
    parse_queue_list,
    queue_counts,
)
from dledger_py.remoting.commands.relays import ConsumerStatus, GetConsumerStatus
from dledger_py.remoting.commands.resizes import GetResize, Phase, Resize, ResizeStatus, StepResize
from dledger_py.remoting.commands.route_requests import GetRoute
from dledger_py.remoting.commands.routes import BrokerData, TopicRoute
from dledger_py.remoting.commands.statistics import ConsumerConnections, TopicStats
from dledger_py.remoting.wire.codes import ResponseCode

POLL_S: Final = 0.5

_NOT_SUPPORTED: Final = ResponseCode.REQUEST_CODE_NOT_SUPPORTED

_NEXT: Final = {
    Phase.DRAINING: Phase.PUBLISHING,
    Phase.PUBLISHING: Phase.FINISHED,
    Phase.RESTORING: Phase.RESTORED,
}
_BACK: Final = {Phase.DRAINING: Phase.CANCELLED, Phase.PUBLISHING: Phase.RESTORING}


@frozen
class Survey:
    """What a topic's broker groups report at one moment. The mappings are keyed by their names."""

    admin: Admin
    topic: str
    groups: Mapping[str, BrokerData]
    statuses: Mapping[str, ResizeStatus]
    missing: Mapping[str, str]
    """Why each of the other groups has no status."""

    @property
    def newest(self) -> Resize:
        return max((status.resize for status in self.statuses.values()), default=Resize())

    @property
    def is_paused(self) -> bool:
        return any(status.resize.phase.is_paused for status in self.statuses.values())

    @property
    def queue_list(self) -> str:
        return _format({name: status.listed_queues for name, status in self.statuses.items()})

    def has_ended(self, resize: Resize) -> bool:
        """Check whether this step ends a resize, and every group is known to have reopened."""
        return not (resize.phase.is_paused or self.is_paused or self.missing)

    def deciding_group(self, resize: Resize) -> str:
        """Return the old list's first group, which must accept each step before the others do."""
        names = sorted({*self.statuses, *self.missing})
        old_list = parse_queue_list(resize.before)
        return next((name for name in names if name in old_list), names[0])

    def groups_without(self, resize: Resize) -> list[str]:
        """Return the groups that need this step. One that is open needs no step that reopens it."""
        return [
            name
            for name, status in self.statuses.items()
            if status.resize != resize and (resize.phase.is_paused or status.resize.phase.is_paused)
        ]

    async def undelivered(self) -> list[str]:
        """Describe the messages that consumers must finish before any key may move."""
        waits = []
        for name, status in sorted(self.statuses.items()):
            counts = [(status.half_messages, "open transaction", "")]
            counts.append((status.delayed or 0, "delayed message", ""))
            for group, lag in status.lags.items():
                counts.append(
                    (lag, "message", f" for {group}{' (stopped)' * (group in status.stopped)}")
                )
            for group in status.broadcasting:
                lag = await self._broadcast_lag(name, group)
                counts.append((lag, "message", f" for {group} (broadcasting)"))
            waits += [
                f"{count:,} {noun}{'s' * (count > 1)}{reader} in {name}"
                for count, noun, reader in counts
                if count
            ]
            if status.delayed is None:
                waits.append(f"{name} to count its delayed messages")
        return waits

    async def _broadcast_lag(self, name: str, group: str) -> int:
        """Return the lag of the slowest consumer, among those that report their offsets."""
        address = preferred_address(self.groups[name])
        reply = await ask(self.admin, address, GetTopicStats(topic=self.topic))
        queues = decode_response(TopicStats, reply.body, address).offset_table
        reply = await ask(self.admin, address, GetConsumerStatus(topic=self.topic, group=group))
        tables = decode_response(ConsumerStatus, reply.body, address).consumer_table
        reply = await ask(self.admin, address, GetConsumerConnections(consumer_group=group))
        ids = decode_response(ConsumerConnections, reply.body, address).broadcasters_of(self.topic)
        lags = (
            sum(queues[queue].count_from(at) for queue, at in offsets.items() if queue in queues)
            for client_id, offsets in tables.items()
            if client_id in ids
        )
        return max(lags, default=0)

    async def outdated_routes(self, queue_list: str, *, is_strict: bool) -> list[str]:
        """Describe the name servers that publish another list or, if *is_strict*, may do so."""
        counts = parse_queue_list(queue_list)  # A group may have been removed for good since.
        counts = {name: counts[name] for name in counts if name in {*self.statuses, *self.missing}}
        waits = []
        for address in await expand_names(self.admin.name_servers):
            request = GetRoute(topic=self.topic, accept_standard_json_only=True)
            try:
                reply = await ask(self.admin, address, request)
            except ClientError as error:
                waits += [f"name server {address} ({error})"] * is_strict
                continue
            route = decode_response(TopicRoute, reply.body, address)
            if queue_counts(route) != counts:
                waits.append(f"name server {address} to publish {_format(counts)}")
            elif is_strict and parse_queue_list(route.order_topic_conf or "") not in ({}, counts):
                waits.append(f"a change of the orderTopicConf entry on name server {address}")
        return waits


async def survey(admin: Admin, topic: str, also: Collection[str] = ()) -> Survey:
    """Query the topic's broker groups, and *also* these unless they have been removed."""
    info, route = await admin.cluster_routes(), await admin.topic_route(topic)
    groups = info.broker_addr_table
    names = {group.broker_name for group in route.broker_datas}.union(
        listed_hosts(route) or (), {*groups, *unrouted_groups(info)}.intersection(also)
    )
    statuses, missing = {}, dict.fromkeys(names - groups.keys(), NOT_RUNNING)

    async def query(name: str) -> None:
        address = preferred_address(groups[name])
        try:
            statuses[name] = await ask_for(admin, address, GetResize(topic=topic), ResizeStatus)
        except ClientError as error:
            if isinstance(error, ResponseError) and error.code == _NOT_SUPPORTED:
                error.hint = f"a resize requires {name} to run dledger-py"
            if not is_transient(error):
                raise
            missing[name] = f"is unavailable ({error})"

    await map_concurrently(names & groups.keys(), query)
    return Survey(admin, topic, groups, statuses, missing)


async def plan(
    found: Survey, *, queues: int | None, add: Collection[str], remove: Collection[str]
) -> Resize:
    """Return the first step of a resize, or the latest step of the same one if it is unfinished.

    **Raises** Refused, or GroupsMissing, if the resize could only leave the topic paused, or
    would reorder the messages that wait for a first consumer group.
    """
    if found.missing and not found.is_paused:
        raise GroupsMissing(found.missing)
    before = found.newest.before if found.is_paused else found.queue_list
    old = parse_queue_list(before)
    if unknown := sorted({*add, *remove} - found.groups.keys() - old.keys()):
        raise Refused(f"broker group {unknown[0]!r} is not registered")
    new = {
        name: queues or old.get(name) or max(old.values(), default=0)
        for name in {*old, *add}.difference(remove)
    }
    if not (old and new):
        raise Refused(f"{found.topic} must have write queues both before and after a resize")
    if found.is_paused:
        _check_same(found.topic, found.newest, _format(new))
        return found.newest
    for name, count in new.items():
        if found.groups[name].closed and count > old.get(name, 0):
            raise Refused(f"broker group {name!r} is closed, so it cannot get more queues")
    if waits := await found.outdated_routes(before, is_strict=True):
        raise Refused(f"nothing was changed, because a resize would wait for {'; '.join(waits)}")
    if new != old:
        await _check_has_consumers(found)
    version = found.newest.version + 1
    return Resize(version=version, phase=Phase.DRAINING, before=before, after=_format(new))


async def _check_has_consumers(found: Survey) -> None:
    """Refuse to move keys whose messages no consumer group exists to drain."""
    unread = [found.groups[name] for name, status in found.statuses.items() if status.unread_queues]
    if reason := await resizing.reason_for_order(found.admin, found.topic, unread):
        raise Refused(
            f"nothing was changed, because {found.topic} has no consumer group, and its first one "
            f"would receive the stored messages out of order; order matters because {reason}",
            hint="start a consumer first, or use updateTopic if their order does not matter",
        )


async def remaining_priorities(found: Survey, resize: Resize) -> int | None:
    """Return the number of priority levels after a resize, or None unless it merges some."""
    old, new = (min(parse_queue_list(text).values()) for text in (resize.before, resize.after))
    if new >= old or not found.statuses:
        return None
    address = preferred_address(found.groups[min(found.statuses)])
    config = await found.admin.topic_config(address, found.topic)
    return new if config and config.attributes.get(MESSAGE_TYPE) == "PRIORITY" else None


async def prepare(found: Survey, resize: Resize) -> None:
    """Create the topic without queues in the groups that are new to it. This moves no key."""
    for name in sorted(parse_queue_list(resize.after).keys() - {*found.statuses, *found.missing}):
        spread = await spreading.plan(found.admin, {found.topic}, cluster=None, broker_name=name)
        await spreading.apply(found.admin, spreading.without_queues(spread, found.topic))


@define(eq=False, kw_only=True)
class Resizer:
    """Takes a resize to its end. After a cancellation, `run` can be called again."""

    admin: Admin
    topic: str
    resize: Resize
    """The latest step that a broker group has reported, or the first step."""
    timeout_s: float
    route_wait_s: float
    report: Callable[[Phase, Sequence[str]], None]
    """Receives what the resize is waiting for."""
    reason_to_abort: str = ""
    _wanted: str = field(init=False)
    _published_at: float | None = field(default=None, init=False)

    def __attrs_post_init__(self) -> None:
        self._wanted = self.resize.after

    async def run(self) -> str:
        """Return the topic's queue list once all its groups have reopened it.

        If something blocks the resize after `timeout_s`, it is reversed. **Raises** Indefinite if
        that is blocked for as long, and Refused if another command conflicts with it.
        """
        deadline, self._published_at = anyio.current_time() + self.timeout_s, None
        while True:
            try:
                names = parse_queue_list(f"{self.resize.before};{self.resize.after}")
                found = await survey(self.admin, self.topic, names)
                self._follow_newest_step(found)
                if found.has_ended(self.resize):
                    return found.queue_list
                waits = await self._advance(found)
            except (_Conflict, *AUTH_ERRORS):
                raise
            except ClientError as error:
                waits = [f"a request that failed ({error})"]
            if waits and anyio.current_time() >= deadline:
                reason = f"it waited in vain for {'; '.join(waits)}"
                if self.reason_to_abort or not self.resize.phase.is_paused:
                    raise Indefinite(
                        f"{self.topic} may still be paused, because {reason}",
                        hint=f"to reopen it, run dledger admin resizeTopic -t {self.topic} --abort",
                    )
                self.reason_to_abort, deadline = reason, anyio.current_time() + self.timeout_s
                continue
            if not waits and (remaining_s := self._remaining_s()):
                waits = [f"clients to refresh their routes ({remaining_s:.0f} s left)"]
            if waits:
                self.report(self.resize.phase, waits)
                await anyio.sleep(POLL_S)

    def _follow_newest_step(self, found: Survey) -> None:
        """Continue from the newest step that any group has, even if another command took it.

        **Raises** _Conflict if that step belongs to a different resize, or if the queues have
        changed before this resize could start.
        """
        if found.newest.version >= self.resize.version and found.newest != self.resize:
            if found.newest.phase.is_paused:
                _check_same(self.topic, found.newest, self._wanted)
            self.resize, self._published_at = found.newest, None
        is_new = self.resize.phase is Phase.DRAINING and not (found.is_paused or found.missing)
        if is_new and found.queue_list != self.resize.before:
            raise _Conflict(f"the queues of {self.topic} have changed; run the command again")

    async def _advance(self, found: Survey) -> list[str]:
        """Give the current step to the groups that lack it, or else take the next step if possible.

        Return the obstacles, which count against the timeout. The wait for clients is not one.
        """
        resize, deciding = self.resize, found.deciding_group(self.resize)
        waits = [f"{name}, which {reason}" for name, reason in sorted(found.missing.items())]
        if deciding in found.missing and resize.phase.is_paused:
            return waits
        if behind := found.groups_without(resize):
            await self._catch_up(found, behind, deciding)
            return []
        if not resize.phase.is_paused:
            return waits  # Only the missing groups may still be paused.
        if self.reason_to_abort and resize.phase in _BACK:
            following = _BACK[resize.phase]
        else:
            waits += await self._obstacles(found)
            if waits or self._remaining_s():
                return waits
            following = _NEXT[resize.phase]
        next_step = evolve(resize, version=resize.version + 1, phase=following)
        await self._record(found, deciding, next_step)
        return []

    async def _catch_up(self, found: Survey, behind: Sequence[str], deciding: str) -> None:
        """Send the current step to these groups, starting with the deciding one if it is behind."""
        resize, self._published_at = self.resize, None
        if any(found.statuses[name].resize.version == resize.version for name in behind):
            # A loss of writes has let in two steps with this version, so only a higher one wins.
            resize = evolve(resize, version=resize.version + 1)
        if deciding in behind:
            await self._record(found, deciding, resize)
        for name in behind:
            if name != deciding:
                await self._record(found, name, resize)

    async def _obstacles(self, found: Survey) -> list[str]:
        """Check the routes and the consumers. The latter also covers sends that were in flight."""
        resize, waits = self.resize, []
        is_forward = resize.phase is not Phase.RESTORING
        if resize.phase is not Phase.DRAINING:
            wanted = resize.after if is_forward else resize.before
            if waits := await found.outdated_routes(wanted, is_strict=is_forward):
                self._published_at = None
            elif self._published_at is None:
                self._published_at = anyio.current_time()
        return waits + (await found.undelivered() if is_forward else [])

    def _remaining_s(self) -> float:
        if self._published_at is None:
            return 0
        return max(0, self._published_at + self.route_wait_s - anyio.current_time())

    async def _record(self, found: Survey, name: str, resize: Resize) -> None:
        """Send a step to one group. Queues that leave the list stay readable until the end."""
        old, new = (parse_queue_list(text).get(name, 0) for text in (resize.before, resize.after))
        count = new if resize.phase in (Phase.PUBLISHING, Phase.FINISHED) else old
        read = max(count, found.statuses[name].read_queues)
        if resize.phase in (Phase.FINISHED, Phase.RESTORED) and count < max(old, new):
            # Consumers that are assigned only empty queues would be idle.
            read = max(count, found.statuses[name].unread_queues)
        request = StepResize(topic=self.topic, read_queue_nums=read, write_queue_nums=count)
        await ask(self.admin, preferred_address(found.groups[name]), request, encode_body(resize))
        self._published_at = None


class _Conflict(Refused):
    """Raised when another command is changing the topic's queues, or has changed them."""


def _check_same(topic: str, resize: Resize, wanted: str) -> None:
    if resize.after != wanted:
        raise _Conflict(
            f"{topic} is being resized from {resize.before} to {resize.after}",
            hint="wait for that command, repeat it, or reverse it with --abort",
        )


def _format(counts: Mapping[str, int]) -> str:
    return format_queue_list({name: count for name, count in counts.items() if count})
