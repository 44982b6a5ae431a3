"""Handles requests that transfer leadership, change membership or show the feature level."""

import re
from typing import Any, Final

from attrs import define

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter, NoLeader, OutcomeUnknown, UpgradeIncomplete
from dledger_py.broker.state.feature_level import HIGHEST, SITES
from dledger_py.ledger.errors import ChangeRefused, Indefinite, NotLeader, TransferFailed
from dledger_py.remoting.commands.operations import (
    ChangeMembers,
    FeatureLevelReply,
    GetFeatureLevel,
    PrepareToLead,
    TransferLeadership,
)
from dledger_py.remoting.router import Refused, RequestContext, Response, handles
from dledger_py.terms import MAIN_SITE

_NODE: Final = re.compile(r"[a-z][0-9]{1,6}")  # The digits determine the broker id.


@define(eq=False)
class MemberHandler:
    """Handles membership and leadership requests (codes 51005, 59001, 59002 and 59008).

    Only the leader makes changes. Other members reject the request instead of forwarding it,
    because the leader might change before the request arrives.
    """

    broker: BrokerContext

    @handles(TransferLeadership)
    async def transfer_leadership(
        self, request: TransferLeadership, context: RequestContext
    ) -> Response[Any]:
        """Transfer leadership to another member, and wait for the transfer to complete."""
        node = request.transferee_id
        nodes = self.broker.ledger.members.names
        if node not in nodes:
            raise InvalidParameter(
                f"node {node!r} is not a member; the members are {', '.join(nodes)}"
            )
        self._require_leadership()
        try:
            await self.broker.leadership.hand_over(node)
        except NotLeader as error:
            raise NoLeader(str(error)) from error
        except TransferFailed as error:
            raise Refused(f"cannot transfer leadership: {error}") from error
        return Response()

    @handles(PrepareToLead)
    async def prepare_to_lead(
        self, request: PrepareToLead, context: RequestContext
    ) -> Response[None]:
        """Prepare this member for leadership while the old leader is still serving clients."""
        if self.broker.deduplication_loader is not None:
            await self.broker.deduplication_loader.prepare()
        return Response()

    @handles(ChangeMembers)
    async def change_members(
        self, request: ChangeMembers, context: RequestContext
    ) -> Response[Any]:
        """Add or remove a member, and wait until the change is committed."""
        if request.change not in ("add", "remove"):
            raise InvalidParameter(f"change must be 'add' or 'remove', got {request.change!r}")
        if not _NODE.fullmatch(request.node):
            raise InvalidParameter(
                f"invalid node name {request.node!r}: expected a letter followed by a number, "
                "such as n3"
            )
        self._require_leadership()
        if request.site not in (None, MAIN_SITE) and not self.broker.state.feature_level.has(SITES):
            raise UpgradeIncomplete("a standby site", SITES)
        try:
            if request.change == "add":
                await self.broker.ledger.add_member(
                    request.node,
                    request.address,
                    stays_learner=request.stays_learner,
                    site=request.site,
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
            raise Refused(f"cannot change the membership: {error}") from error
        except Indefinite as error:
            raise OutcomeUnknown from error
        return Response()

    @handles(GetFeatureLevel)
    def feature_level(
        self, request: GetFeatureLevel, context: RequestContext
    ) -> Response[FeatureLevelReply]:
        """Return the broker group's feature level and the highest level this member supports."""
        return Response(
            FeatureLevelReply(level=self.broker.state.feature_level.number, highest=HIGHEST)
        )

    def _require_leadership(self) -> None:
        if not self.broker.leadership.leads:
            leader = self.broker.view().leader
            detail = f"the leader is {leader}" if leader else "the group has no leader"
            raise NoLeader(f"this member is not the leader ({detail})")
