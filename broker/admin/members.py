"""Transfers leadership, adds and removes members, and shows the feature level."""

import re
from typing import Any, Final

from attrs import define

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter, NoLeader, OutcomeUnknown
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.ledger.errors import ChangeRefused, Indefinite, NotLeader, TransferFailed
from dledger_py.remoting.commands.operations import (
    ChangeMembers,
    FeatureLevelReply,
    GetFeatureLevel,
    PrepareToLead,
    TransferLeadership,
)
from dledger_py.remoting.router import Answer, Refused, RequestContext, handles

_NODE: Final = re.compile(r"[a-z][0-9]{1,6}")  # the broker id is made of the number


@define(eq=False)
class MemberHandler:
    """Codes 51005, 59001, 59002 and 59008.

    Only the leader changes anything. Another member refuses instead of forwarding the request: by
    the time it arrived, the leader might be another one.
    """

    broker: BrokerContext

    @handles(TransferLeadership)
    async def transfer_leadership(
        self, request: TransferLeadership, context: RequestContext
    ) -> Answer[Any]:
        """Hand leadership to another member, and wait until it leads."""
        node = request.transferee_id
        nodes = self.broker.ledger.members.names
        if node not in nodes:
            raise InvalidParameter(f"node {node!r}: the group has {', '.join(nodes)}")
        self._require_leading()
        try:
            await self.broker.leadership.hand_over(node)
        except NotLeader as error:
            raise NoLeader(str(error)) from error
        except TransferFailed as error:
            raise Refused(f"leadership was not handed over: {error}") from error
        return Answer()

    @handles(PrepareToLead)
    async def prepare_to_lead(
        self, request: PrepareToLead, context: RequestContext
    ) -> Answer[None]:
        """Do the slow part of becoming the leader now, while the old leader still serves."""
        if self.broker.deduplication_loader is not None:
            await self.broker.deduplication_loader.prepare()
        return Answer()

    @handles(ChangeMembers)
    async def change_members(self, request: ChangeMembers, context: RequestContext) -> Answer[Any]:
        """Add or remove a member, and wait until that is committed."""
        if request.change not in ("add", "remove"):
            raise InvalidParameter(f"change {request.change!r}: add or remove")
        if not _NODE.fullmatch(request.node):
            raise InvalidParameter(f"node {request.node!r}: a letter and a number, such as n3")
        self._require_leading()
        try:
            if request.change == "add":
                await self.broker.ledger.add_member(
                    request.node, request.address, stays_learner=request.stays_learner
                )
            else:
                await self.broker.ledger.remove_member(
                    request.node, only_silent=request.only_silent
                )
        except NotLeader as error:
            raise NoLeader(str(error)) from error
        except ValueError as error:
            raise InvalidParameter(str(error)) from error
        except ChangeRefused as error:
            raise Refused(f"the members were not changed: {error}") from error
        except Indefinite as error:
            raise OutcomeUnknown from error
        return Answer()

    @handles(GetFeatureLevel)
    def feature_level(
        self, request: GetFeatureLevel, context: RequestContext
    ) -> Answer[FeatureLevelReply]:
        """The feature level of the group, and the highest that this member supports."""
        return Answer(
            FeatureLevelReply(level=self.broker.state.feature_level.number, highest=HIGHEST)
        )

    def _require_leading(self) -> None:
        if not self.broker.leadership.leads:
            leader = self.broker.view().leader
            does = f"{leader} does" if leader else "the group has no leader"
            raise NoLeader(f"this member does not lead, {does}")
