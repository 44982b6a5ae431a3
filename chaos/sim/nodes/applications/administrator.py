"""An administrator who defines the applications' topics and groups, and changes them at random.

A request that gets no response may take effect at any time until the network has healed. Its
decision is therefore recorded again after healing, with a period that covers all that time.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from random import Random
from typing import Any

import trio
from attrs import define, evolve, field

from chaos.checkers.delivery_events import Action, Decided
from chaos.sim.nodes.applications.context import RETRY_DELAY_S, Context
from chaos.sim.nodes.applications.model import (
    PREFIX,
    RULES,
    SECRET,
    USER,
    Group,
    Mode,
    Topic,
)
from chaos.sim.nodes.clients import Clients, wait_for_level
from chaos.sim.nodes.mix import Feature
from dledger_py.admin.access.records import as_acls, entries_for
from dledger_py.admin.groups import END_OF_QUEUE_MS
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.client import ClientError, Refused, ResponseError
from dledger_py.proxy.cache import STALE_AFTER_S
from dledger_py.remoting.commands.access import CreateAcl, CreateUser, UpdateUser, UserInfo
from dledger_py.remoting.commands.groups import CreateGroup, DeleteGroup, UnsubscribeGroup
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.quotas import GetQuotas, QuotaList, SetQuota
from dledger_py.remoting.commands.resets import ResetOffsets
from dledger_py.remoting.commands.topics import DeleteTopic
from dledger_py.remoting.wire.codes import OUTCOME_UNKNOWN, ResponseCode
from dledger_py.remoting.wire.schema import Request

INTERVALS_S = (0.3, 2.0, 6.0)
"""The mean times between two actions, from which each run chooses one."""
DISCARDS_MAX = 3
"""The number of deletions and resets in a run. Each one excuses many messages."""
LATE_REQUEST_S = 5.0
"""How long after healing a request that had no response may still take effect."""
ROUTE_DELAY_S = 1.0
"""How long it takes a new topic to appear in the routes."""

_TRANSIENT_CODES = (ResponseCode.SERVICE_NOT_AVAILABLE, ResponseCode.SYSTEM_BUSY)


@define(eq=False, kw_only=True)
class Administrator:
    """Sends administrative requests to any member, from the process of `clients`."""

    context: Context
    clients: Clients
    members: tuple[str, ...]
    topics: list[Topic]
    groups: list[Group]
    random: Random
    is_healed: bool = False
    """Once this is set, only retention rules and queue counts continue to change."""
    _lock: trio.Lock = field(factory=trio.Lock)
    _chosen: str = ""
    """The member that receives the requests until one fails."""
    _discards: int = 0
    _unknown_outcomes: int = 0
    _doubtful: list[Decided] = field(factory=list)
    _quotas: list[SetQuota] = field(factory=list)

    async def run(self) -> None:
        """Act at random until the producers stop."""
        mix, interval_s = self.context.mix, self.random.choice(INTERVALS_S)
        harmless = {Feature.RULES: self._change_rule, Feature.QUEUE_CHANGES: self._change_queues}
        temporary = {Feature.QUOTAS: self._set_quota, Feature.ACCESS_CONTROL: self._change_user}
        discarding = {
            Feature.TOPIC_DELETIONS: self._recreate_topic,
            Feature.GROUP_DELETIONS: self._recreate_group,
            Feature.RESETS: self._reset_offsets,
        }
        while self.context.is_producing:
            await trio.sleep(self.random.expovariate(1 / interval_s))
            async with self._lock:
                actions: dict[Feature, Callable[[], Awaitable[None]]] = dict(harmless)
                if not self.is_healed:
                    actions |= temporary
                    actions |= discarding if self._discards < DISCARDS_MAX else {}
                features = [feature for feature in actions if feature in mix]
                if features and self.context.is_producing:
                    feature = self.random.choice(features)
                    self._discards += feature in discarding
                    await actions[feature]()

    async def define_all(self) -> None:
        """Create or correct the account, the topics and the groups, as a deployment script does."""
        async with self._lock:
            await self._define_all()

    async def settle(self) -> None:
        """Remove the quotas, and correct whatever late requests and losses have changed."""
        self.is_healed = True
        await trio.sleep(LATE_REQUEST_S if self._unknown_outcomes else 0)
        async with self._lock:
            await self._note_throttling()
            for quota in self._quotas:
                await self._request(evolve(quota, messages_per_second=None), may_refuse=True)
            for decision in self._doubtful:
                self.context.record(evolve(decision, ended_s=trio.current_time()))
            await self._define_all()

    async def _define_all(self) -> None:
        await self.clients.keep_trying(partial(wait_for_level, HIGHEST), self.members, self.random)
        if Feature.ACCESS_CONTROL in self.context.mix:
            account = encode_body(UserInfo(password=SECRET, user_status="enable"))
            await self._request(CreateUser(username=USER), account, may_refuse=True)
            await self._request(UpdateUser(username=USER), account, may_refuse=True)
            resources = f"Topic:{PREFIX}*", f"Group:{PREFIX}*"
            for acl in as_acls(entries_for(USER, resources, ("Pub", "Sub"), allows=True)):
                await self._request(
                    CreateAcl(subject=acl.subject), encode_body(acl), may_refuse=True
                )
        for topic in self.topics:
            await self._define_topic(topic)
        for group in self.groups:
            await self._define_group(group)

    async def _define_topic(self, topic: Topic) -> None:
        while True:
            async with self._deciding(Action.KEEP if topic.is_kept else Action.LIMIT, topic.name):
                if await self._request(topic.definition(), may_refuse=True):
                    return
            # A producer has created the topic with attributes that cannot be changed.
            topic.keeps_queues = False
            async with self._deciding(Action.DELETE_TOPIC, topic.name, extra_s=ROUTE_DELAY_S):
                await self._request(DeleteTopic(topic=topic.name))

    async def _define_group(self, group: Group) -> None:
        ordering = self._deciding(Action.ORDER_GROUP, group.name, extra_s=STALE_AFTER_S)
        async with ordering if group.mode is Mode.KEYED_GRPC else nullcontext():
            await self._request(CreateGroup(), encode_body(group.definition()), may_refuse=True)

    # ---- actions

    async def _change_rule(self) -> None:
        """After healing, change only an unused topic, so that no deletion can unblock a trim."""
        topic = self.random.choice([topic for topic in self.topics if topic.may_change_rule])
        if self.is_healed:
            topic = evolve(topic, name=f"{PREFIX}Unused")
        topic.rule = self.random.choice(RULES)
        await self._define_topic(topic)

    def _release_keys(self) -> Topic:
        """Choose a topic whose keys may move from now on."""
        topic = self.random.choice(self.topics)
        topic.keeps_queues = False
        return topic

    async def _change_queues(self) -> None:
        topic = self._release_keys()
        topic.draw_queues(self.random)
        await self._define_topic(topic)
        self.context.exercised.add(Feature.QUEUE_CHANGES)

    async def _set_quota(self) -> None:
        await self._note_throttling()
        group = self.random.choice(self.groups)
        targets = [("topic", group.topic.name, "send"), ("group", group.name, "receive")]
        if Feature.ACCESS_CONTROL in self.context.mix:
            targets.append(("user", USER, self.random.choice(("send", "receive"))))
        kind, name, direction = self.random.choice(targets)
        quota = SetQuota(kind=kind, name=name, direction=direction)
        if quota not in self._quotas:
            self._quotas.append(quota)
        rate = self.random.choice((1, 2, 5, None))
        await self._request(evolve(quota, messages_per_second=rate), may_refuse=True)

    async def _note_throttling(self) -> None:
        if self._quotas:
            body = await self._call(GetQuotas(), b"", may_refuse=False)
            if body and any(q.throttled_requests for q in decode_body(QuotaList, body).quotas):
                self.context.exercised.add(Feature.QUOTAS)

    async def _change_user(self) -> None:
        """Suspend the user briefly, or give it a second secret, which must not affect clients."""
        if self.random.random() < 0.5:
            account = encode_body(UserInfo(added_password=self.random.randbytes(20).hex()))
            await self._request(UpdateUser(username=USER), account, may_refuse=True)
            return
        for status in ("disable", "enable"):
            account = encode_body(UserInfo(user_status=status))
            await self._request(UpdateUser(username=USER), account, may_refuse=True)
            await trio.sleep(self.random.uniform(0.0, 1.0))

    async def _recreate_topic(self) -> None:
        topic = self._release_keys()
        async with self._deciding(Action.DELETE_TOPIC, topic.name, extra_s=ROUTE_DELAY_S):
            await self._request(DeleteTopic(topic=topic.name))
            await trio.sleep(self.random.choice((0.0, 1.0)))
            await self._define_topic(topic)
        await trio.sleep(ROUTE_DELAY_S)
        await self._define_topic(topic)
        self.context.exercised.add(Feature.TOPIC_DELETIONS)

    async def _recreate_group(self) -> None:
        group = self.random.choice(self.groups)
        chance = self.random.random()
        deletion = DeleteGroup(group_name=group.name, clean_offset=chance < 0.5)
        removal = UnsubscribeGroup(consumer_group=group.name, topic=group.topic.name)
        async with self._deciding(Action.DELETE_GROUP, group.name):
            # Unsubscribing is refused while the group's consumers are connected.
            if chance >= 0.3 or not await self._request(removal, may_refuse=True):
                await self._request(deletion)
            await self._define_group(group)
        self.context.exercised.add(Feature.GROUP_DELETIONS)

    async def _reset_offsets(self) -> None:
        group = self.random.choice(self.groups)
        reset = ResetOffsets(
            group=group.name,
            topic=group.topic.name,
            timestamp=self.random.choice((0, END_OF_QUEUE_MS)),
            is_force=True,
        )
        async with self._deciding(Action.RESET_OFFSETS, group.name):
            if await self._request(reset, may_refuse=True):
                self.context.exercised.add(Feature.RESETS)

    # ---- requests

    @asynccontextmanager
    async def _deciding(
        self, action: Action, name: str, extra_s: float = 0.0
    ) -> AsyncIterator[None]:
        """Record the requests in the block as one decision."""
        began_s, unknown_before = trio.current_time(), self._unknown_outcomes
        yield
        ended_s = trio.current_time() + extra_s
        decision = Decided(action=action, name=name, began_s=began_s, ended_s=ended_s)
        self.context.record(decision)
        may_discard = action not in (Action.KEEP, Action.ORDER_GROUP)
        if self._unknown_outcomes > unknown_before and may_discard:
            self._doubtful.append(decision)

    async def _request(
        self, request: Request[Any], body: bytes = b"", *, may_refuse: bool = False
    ) -> bool:
        """Return False if the request is refused for good, which needs `may_refuse`."""
        return await self._call(request, body, may_refuse=may_refuse) is not None

    async def _call(self, request: Request[Any], body: bytes, *, may_refuse: bool) -> bytes | None:
        """Repeat a request until it succeeds, and return the response's body.

        If `may_refuse` is true, return None once the broker has refused it for good.
        """
        while True:
            self._chosen = self._chosen or self.random.choice(self.members)
            try:
                async with self.clients.dial(self._chosen) as connection:
                    reply = await connection.call(request, body)
            except ClientError as error:
                self.context.event_log.add("adm", f"{request} failed: {error}")
                self._chosen = ""
                is_unknown = not isinstance(error, Refused) or OUTCOME_UNKNOWN in str(error)
                self._unknown_outcomes += is_unknown
                is_final = isinstance(error, ResponseError) and error.code not in _TRANSIENT_CODES
                if may_refuse and is_final and not is_unknown:
                    return None
                await trio.sleep(RETRY_DELAY_S)
            else:
                self.context.event_log.add("adm", f"{request} succeeded")
                return bytes(reply.body)
