"""Handles the request that makes a removed or retired member delete its data."""

from attrs import define

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.waiting.discarding import discard
from dledger_py.remoting.commands.operations import DiscardMember
from dledger_py.remoting.commands.peers import Stage
from dledger_py.remoting.router import Refused, RequestContext, Response, handles


@define(eq=False)
class DiscardHandler:
    """Handles code 59210. It needs no feature level, because a removed member's may be outdated."""

    broker: BrokerContext

    @handles(DiscardMember)
    async def discard(self, request: DiscardMember, context: RequestContext) -> Response[None]:
        if objection := self._objection(request):
            raise Refused(f"{self.broker.config.node} keeps its data, because {objection}")
        try:
            await discard(self.broker)
        except OSError as error:
            raise Refused(f"cannot write to {self.broker.config.data_dir}: {error}") from error
        return Response()

    def _objection(self, request: DiscardMember) -> str | None:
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
