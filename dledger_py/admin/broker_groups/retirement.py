"""Retires a broker group: moves its keys away, lists what it still holds, and removes it.

Invariants:
- The group's log records the stage, so every step can be repeated after an interruption.
- The other groups record the removal before any member discards its data. A group that has
  vanished without that record is therefore down, and never counts as empty.

See also: `remoting.commands.peers.Stage`, and `backlog`, which counts the messages.
"""

from collections.abc import Collection, Mapping
from typing import Final

import anyio
from attrs import evolve, frozen

from dledger_py.admin.admin import Admin
from dledger_py.admin.broker_groups import backlog, removal
from dledger_py.admin.broker_groups.backlog import Remainder
from dledger_py.admin.definitions.broker_group import BrokerGroup, read_broker_group
from dledger_py.admin.machines.layout import UNEXPORTED
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.membership import parse_pairs
from dledger_py.admin.requests.requester import ask, map_concurrently, try_concurrently
from dledger_py.admin.wording import listing
from dledger_py.client.errors import AUTH_ERRORS, ClientError, Refused
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.message_states import GetMessageCounts, MessageCounts
from dledger_py.remoting.commands.operations import DiscardMember
from dledger_py.remoting.commands.peers import SetRetirement, Stage
from dledger_py.remoting.commands.queue_lists import is_ordered, queue_counts
from dledger_py.remoting.commands.resizes import PAUSED_KEY
from dledger_py.remoting.commands.routes import TopicList
from dledger_py.remoting.commands.sites import RejoinSite
from dledger_py.remoting.commands.topic_prefixes import (
    DEAD_LETTER_PREFIX,
    PERIODIC_PREFIX,
    RETRY_PREFIX,
)
from dledger_py.terms import epoch_of, is_promoted_in

POLLS_MAX: Final = 50
POLL_S: Final = 0.2  # Members get ten seconds to elect a leader, or to learn of the retirement.

Runtime = Mapping[str, str]


@frozen(kw_only=True)
class Group:
    """The members of a broker group that still have data, keyed by address."""

    admin: Admin
    name: str
    members: Mapping[str, Runtime]
    unreachable: tuple[str, ...]
    leader: str | None
    stage: Stage

    async def set_stage(
        self, stage: Stage, drained: tuple[str, ...] = (), messages_total: int = 0
    ) -> None:
        """**Raises** ClientError if the group declines, or has no leader."""
        request = SetRetirement(stage=int(stage), messages_total=messages_total)
        await ask(self.admin, self._address(), request, encode_body(TopicList(topic_list=drained)))

    async def read(self) -> BrokerGroup:
        """Read the definitions and offsets. **Raises** ClientError if the group has no leader."""
        return await read_broker_group(self.admin, self.name, self._address())

    def _address(self) -> str:
        if self.leader is None:
            raise Refused(f"broker group {self.name!r} has been retired")
        return self.leader


@frozen(kw_only=True)
class Holdings:
    """What a broker group still holds."""

    remainders: tuple[Remainder, ...]
    drained: tuple[str, ...]
    """The topics that have nothing to read, and that nothing in the group can add to."""
    messages_total: int
    """The number of messages that the group had ever stored when the inspection started."""


async def find(admin: Admin, name: str) -> Group:
    """Find a group's members. **Raises** Refused if it has no leader, unless it is retired."""
    for _ in range(POLLS_MAX):
        if group := await _find_once(admin, name):
            return group
        await anyio.sleep(POLL_S)
    raise Refused(
        f"no leader of broker group {name!r} responds, so what it holds is unknown",
        hint=f"start it or, if it is lost, run removeBrokerGroup -b {name}",
    )


async def _find_once(admin: Admin, name: str) -> Group | None:
    await admin.cluster_routes()  # It raises if no name server responds.
    addresses, is_listed, is_removed = set[str](), False, False
    for info in filter(None, (server.info for server in await admin.name_server_states())):
        for table in (info.broker_addr_table, info.standby_groups, info.lost_groups):
            if entry := (table or {}).get(name):
                addresses.update(entry.members.values())
                is_listed = True
        if name in (info.removed_groups or {}):
            addresses.update((info.removed_groups or {})[name])
            is_removed = True
    if not (is_listed or is_removed):
        raise UnknownName(f"broker group {name!r} is not known to any name server")
    tables = await _runtimes(admin, addresses)
    logged = (parse_pairs(table.get("raftClientAddresses", ""), "=") for table in tables.values())
    others = {address for pairs in logged for address in pairs.values() if address} - addresses
    tables |= await _runtimes(admin, others)
    if any("retirementStage" not in table for table in tables.values()):
        raise Refused(f"broker group {name!r} cannot be retired: it does not run dledger-py")
    members = {
        address: table
        for address, table in sorted(tables.items())
        if table.get("brokerName") == name and table.get("raftLastIndex", "0") != "0"
    }
    leaders = [address for address, table in members.items() if table["raftRole"] == "leader"]
    leader = max(leaders, key=lambda address: int(members[address]["raftTerm"]), default=None)
    if leader is None and not (is_removed or Stage.RETIRED in map(_stage, members.values())):
        return None
    return Group(
        admin=admin,
        name=name,
        members=members,
        unreachable=tuple(sorted((addresses | others) - tables.keys())),
        leader=leader,
        stage=Stage.RETIRED if leader is None else _stage(members[leader]),
    )


def _stage(runtime: Runtime) -> Stage:
    return Stage(int(runtime["retirementStage"]))


async def _runtimes(admin: Admin, addresses: Collection[str]) -> dict[str, Runtime]:
    """Return the runtime tables of the processes that respond."""
    states, failures = await try_concurrently(
        addresses, lambda address: admin.broker_status(broker_address=address)
    )
    for error in failures.values():
        if isinstance(error, AUTH_ERRORS):
            raise error
    return {address: state.table for address, (state,) in states.items()}


async def check(group: Group) -> list[str]:
    """Return the topics whose keys would move if the group's retirement started.

    **Raises** Refused if producers would be left without a queue, or an ordered topic would be
    reordered. **Raises** GroupsMissing if another group is down, because it would miss the change.
    """
    admin, name, own = group.admin, group.name, await group.read()
    peers = own.runtime["peerGroups"].split(",")
    running = await admin.broker_groups()
    if not any(other.broker_name in peers and not other.closed for other in running):
        raise Refused(f"{name} cannot be retired, because it knows no other open broker group")
    topics = [topic for topic in own.topics if own.is_writable(topic)]
    lists = map(queue_counts, await map_concurrently(topics, admin.topic_route))
    alone = {topic for topic, queues in zip(topics, lists, strict=True) if queues.keys() <= {name}}
    ordered = {topic for topic in topics if is_ordered(own.topics[topic])}
    if group.stage is not Stage.OPEN:  # An ordered topic that is newer has never had keys here.
        ordered &= alone
    problems = []
    if group.stage is Stage.OPEN and (paused := own.runtime.get(PAUSED_KEY)):
        problems.append(
            f"These topics are being resized: {listing(paused.split(','))}. "
            "Wait for resizeTopic to finish, or repeat it if it was interrupted."
        )
    if ordered:
        problems.append(
            f"These ordered topics have keys in it: {listing(sorted(ordered))}. For each, run: "
            f"dledger admin resizeTopic -t TOPIC --remove {name}"
        )
    if alone - ordered:
        problems.append(
            f"No other group accepts sends to these topics: {listing(sorted(alone - ordered))}. "
            "Delete them or, for each, run: dledger admin spreadTopics -t TOPIC"
        )
    if problems:
        raise Refused("\n".join([f"{name} cannot be retired yet.", *problems]))
    return topics if group.stage is Stage.OPEN else []


async def start(group: Group) -> None:
    """Close an open group. **Raises** Refused, and reopens it, if `check` then fails.

    Two simultaneous retirements can each count on the other's group. At least one notices it here.
    """
    await group.set_stage(Stage.RETIRING)
    try:
        await check(evolve(group, stage=Stage.RETIRING))
    except Refused:
        await group.set_stage(Stage.OPEN)
        raise


async def inspect(group: Group) -> Holdings:
    """List what the group holds. **Raises** ClientError if any part of it cannot be read."""
    own = await group.read()
    topics = backlog.consumed_topics(own)
    # The counts by destination replace those of the delay queues, which include recalled timers.
    pending = await backlog.read_pending(own)
    others = [item for item in pending if item.kind not in ("timers", "delayed messages")]
    delayed = await map_concurrently(
        topics if others != pending else (), lambda t: _delayed(own, t)
    )
    unread = (await backlog.read_backlog(own, topics, ())).remainders
    dead_letter_topics = [topic for topic in topics if topic.startswith(DEAD_LETTER_PREFIX)]
    remainders = (
        *(item for item in unread if item.group or item.topic not in dead_letter_topics),
        *filter(None, await map_concurrently(dead_letter_topics, lambda t: _dead_letters(own, t))),
        *filter(None, delayed),
        *others,
        *await backlog.read_history(own, topics, ()),
        *_unexported(group, own.runtime),
    )
    # A pop consumer reaches its retries, and resent dead letters, through the original topic.
    held = {item.topic for item in remainders}
    derived = [topic for topic in held if topic.startswith((RETRY_PREFIX, DEAD_LETTER_PREFIX))]

    def is_drained(topic: str) -> bool:
        prefixes = (RETRY_PREFIX, DEAD_LETTER_PREFIX)
        own_names = tuple(
            prefix + reader for reader in own.readers_of(topic) for prefix in prefixes
        )
        return topic not in held and not any(name.startswith(own_names) for name in derived)

    # Any topic may receive a half message or an expired one, or have a message in flight.
    may_grow = bool(others) or backlog.EXPIRED_TOPIC in held
    return Holdings(
        remainders=remainders,
        drained=() if may_grow else tuple(filter(is_drained, own.topics)),
        messages_total=int(own.runtime["putMessageTimesTotal"]),
    )


def _unexported(group: Group, leader: Runtime) -> list[Remainder]:
    """List the old site of a promotion, unless it is known to have given up its log.

    An export needs the promoted site's log too, so it is impossible after the removal.
    """
    sites, term = parse_pairs(leader["raftSites"], "="), int(leader["raftTerm"])
    active, tables = sites[leader["raftNode"]], group.members.values()
    others = {node for node, site in sites.items() if site != active}
    nodes = {table["raftNode"] for table in tables if _awaits_export(table)}
    has_returned = any(
        table["raftNode"] in others and epoch_of(int(table["raftTerm"])) == epoch_of(term)
        for table in tables
    )
    if epoch_of(term) and is_promoted_in(active, term) and not has_returned:
        nodes |= others
    detail = f"the old site ({listing(sorted(nodes))}): {UNEXPORTED}"
    return [Remainder(kind="unexported", count=None, detail=detail)] if nodes else []


def _awaits_export(runtime: Runtime) -> bool:
    return runtime["siteState"] == "superseded" and runtime["isRejoining"] != "true"


async def _dead_letters(own: BrokerGroup, topic: str) -> Remainder | None:
    """Count the dead letters that have not been resent or dropped, even if a group reads them."""
    count = sum(queue.count_from(0) for queue in (await own.queues(topic)).values())
    if count:
        request = GetMessageCounts(consumer_group=topic.removeprefix(DEAD_LETTER_PREFIX))
        counts = await own.query(request, MessageCounts)
        count = counts.total.dead if counts.is_complete else count
    return Remainder(kind="dead letters", topic=topic, count=count) if count else None


async def _delayed(own: BrokerGroup, topic: str) -> Remainder | None:
    counts = await own.query(GetMessageCounts(topic=topic), MessageCounts)
    if counts.is_complete and not counts.total.scheduled:
        return None
    kind = "periodic job" if topic.startswith(PERIODIC_PREFIX) else "delayed messages"
    if not counts.is_complete:
        return Remainder(kind=kind, topic=topic, count=None, detail="they are still being counted")
    count = counts.total.scheduled
    return Remainder(kind=kind, topic=topic, count=count, last_due_ms=counts.last_due_ms)


async def remove(admin: Admin, name: str, *, force: bool) -> dict[str, str]:
    """Remove a retired group, and return why each remaining member has not discarded its data.

    A member that has not applied the retirement keeps its data, unless *force* is true.
    """
    for _ in range(POLLS_MAX):
        group = await find(admin, name)
        if group.leader is None or all(_stage(t) is Stage.RETIRED for t in group.members.values()):
            break
        await anyio.sleep(POLL_S)
    if group.stage is not Stage.RETIRED:
        raise Refused(f"broker group {name!r} has not been retired")
    await removal.remove(admin, frozenset({name}), is_retired=True)
    kept = dict.fromkeys(group.unreachable, "it does not respond")

    async def discard(address: str) -> None:
        runtime = group.members[address]
        if _stage(runtime) is not Stage.RETIRED and not force:
            kept[address] = "it has missed the retirement, and needs --force"
            return
        # Only a member whose own state is retired accepts index 0.
        index = 0 if _stage(runtime) is Stage.RETIRED else int(runtime["raftLastIndex"]) + 1
        request = DiscardMember(directory_id=runtime["raftDirectoryId"], configuration_index=index)
        try:
            if _awaits_export(runtime):  # `site rejoin` does not see a removed group.
                await ask(admin, address, RejoinSite())
            await ask(admin, address, request)
        except ClientError as error:
            kept[address] = str(error)

    # A process restarts its members of other groups too, and those groups must keep a majority.
    for address in group.members:
        await discard(address)
        if address not in kept and len(group.members) > 1:
            await _wait_restarted(admin, address)
    return kept


async def _wait_restarted(admin: Admin, address: str) -> None:
    """Wait until a process responds without data, but no longer than an election may take."""
    with anyio.move_on_after(POLLS_MAX * POLL_S):
        while True:
            table = (await _runtimes(admin, [address])).get(address)
            if table is not None and table.get("raftLastIndex", "0") == "0":
                return
            await anyio.sleep(POLL_S)
