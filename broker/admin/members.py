"""Handles requests that transfer leadership, change or discard members, or show feature levels."""

import re
from typing import Any, Final

from attrs import define

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter, NoLeader, OutcomeUnknown
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.broker.waiting.discarding import discard
from dledger_py.ledger.errors import ChangeRefused, Indefinite, NotLeader, TransferFailed
from dledger_py.remoting.commands.capabilities import FeatureLevelReply, GetFeatureLevel
from dledger_py.remoting.commands.operations import (
    ChangeMembers,
    DiscardMember,
    PrepareToLead,
    TransferLeadership,
)
from dledger_py.remoting.commands.peers import Stage
from dledger_py.remoting.router import Refused, RequestContext, Response, handles

_NODE: Final = re.compile(r"[a-z][0-9]{1,6}")  # The digits determine the broker id.


@define(eq=False)
class MemberHandler:
    """Handles membership and leadership requests (codes 51005, 59001, 59002, 59008 and 59210).

    Only the leader changes the group. Other members reject the request instead of forwarding it,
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
        """Add, move, remove, replace or prefer a member, and wait until that is committed."""
        if request.change not in ("add", "remove", "replace", "prefer", "site"):
            raise InvalidParameter(
                "change must be 'add', 'remove', 'replace', 'prefer' or 'site', got "
                f"{request.change!r}"
            )
        if not _NODE.fullmatch(request.node):
            raise InvalidParameter(
                f"invalid node name {request.node!r}: expected a letter followed by a number, "
                "such as n3"
            )
        self._require_leadership()
        try:
            await self._change(request)
        except NotLeader as error:
            raise NoLeader(str(error)) from error
        except ValueError as error:
            raise InvalidParameter(str(error)) from error
        except ChangeRefused as error:
            raise Refused(f"cannot change the membership: {error}") from error
        except Indefinite as error:
            raise OutcomeUnknown from error
        return Response()

    async def _change(self, request: ChangeMembers) -> None:
        ledger, node = self.broker.ledger, request.node
        if request.change == "remove" and request.replaces:
            await ledger.moves.cancel(node, request.replaces)
        elif request.change == "remove":
            await ledger.remove_member(node, only_silent=request.only_silent)
        elif request.change == "replace":
            await ledger.replace_member(node, request.address, only_silent=request.only_silent)
        elif request.change == "add" and not request.replaces:
            await ledger.add_member(
                node,
                request.address,
                stays_learner=request.stays_learner,
                site=request.site,
            )
        elif request.change == "add" and request.replaces:
            await self._move(request, request.replaces)
        elif request.change == "site":
            await ledger.moves.name_site(request.site or "")
        else:
            await ledger.moves.prefer(node)

    async def _move(self, request: ChangeMembers, old: str) -> None:
        ledger = self.broker.ledger
        site = ledger.members.site_of(old if old in ledger.members.names else request.node)
        if request.stays_learner or request.site not in (None, site):
            raise InvalidParameter(f"{request.node} must have the same site and role as {old}")
        await ledger.moves.start(
            request.node,
            request.address,
            old,
            configured_leader=self.broker.config.preferred_leader,
        )

    @handles(DiscardMember)
    async def discard(self, request: DiscardMember, context: RequestContext) -> Response[None]:
        """Make a removed or retired member delete its data.

        This needs no feature level, because a removed member's may be outdated.
        """
        if objection := self._discard_objection(request):
            raise Refused(f"{self.broker.config.node} keeps its data, because {objection}")
        try:
            await discard(self.broker)
        except OSError as error:
            raise Refused(f"cannot write to {self.broker.config.data_dir}: {error}") from error
        return Response()

    def _discard_objection(self, request: DiscardMember) -> str | None:
        ledger = self.broker.ledger
        members, index = ledger.members, ledger.parts.core.log.configuration_index
        directory_id = f"{members.own.directory_id:x}"
        if request.directory_id != directory_id:
            return f"its directory id is {directory_id}, not {request.directory_id!r:.40}"
        if self.broker.state.closure.stage == Stage.RETIRED:
            return None
        if ledger.view.role == "leader":
            return "it is the leader"
        if ledger.sites.is_rejoining:
            return None  # An operator has given up its log, whose indexes the group does not share.
        if ledger.sites.state in ("fenced", "superseded"):
            return "a site was promoted, and 'dledger site export' may need its messages"
        if index > request.configuration_index:
            return f"its configuration (index {index}) is newer than {request.configuration_index}"
        is_included = ledger.config.node in members.names and not members.is_newcomer
        if index == request.configuration_index and is_included:
            return f"it is a member in the configuration at index {index}"
        return None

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
