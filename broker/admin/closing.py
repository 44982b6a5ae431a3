"""Closes the broker group to producers, retires it, or reopens it.

Tools send `wipeWritePerm` and `addWritePerm` to the name servers, which check the permission. The
request then arrives on the connection over which the leader has registered.

See also: `state.closure` describes the effect.
"""

from collections import deque
from typing import Any, Final

import structlog
from attrs import define, field, frozen

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter, UpgradeIncomplete
from dledger_py.broker.state.commands.closing import AdvanceRetirement, SetClosed
from dledger_py.broker.state.feature_level import PEERS
from dledger_py.broker.state.replies import Done, Reply
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.peers import SetRetirement, Stage
from dledger_py.remoting.commands.routes import TopicList
from dledger_py.remoting.commands.routing import (
    AddPermReply,
    AddWritePerm,
    WipePermReply,
    WipeWritePerm,
)
from dledger_py.remoting.router import DeferredResponse, RequestContext, Response, handles, refusal
from dledger_py.remoting.wire import schema
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import Frame

log = structlog.get_logger()

CHANGE_IDS_MAX: Final = 1_000
"""How many changes are remembered. A late copy follows its original within seconds."""


@define(eq=False)
class ClosingHandler:
    """Handles the requests of name servers, which pass on codes 205 and 327.

    Each name server passes on its own copy of a change. A copy that the network has delayed must
    not undo a later change, so the leader remembers the changes that it has recorded.
    """

    broker: BrokerContext
    _recorded: deque[str] = field(factory=lambda: deque(maxlen=CHANGE_IDS_MAX), init=False)

    def serve(self, connection: Connection, frame: Frame) -> None:
        """Handle a request, and respond once the name servers have the result."""
        if frame.code not in (WipeWritePerm.code, AddWritePerm.code):
            connection.respond_nowait(frame, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
            return
        broker, name = self.broker, self.broker.config.broker_name
        is_closed, change_id = frame.code == WipeWritePerm.code, frame.fields.get("ledgerChangeId")

        def confirm() -> None:
            count = len(broker.state.topics)
            header = (
                WipePermReply(wipe_topic_count=count, ledger_recorded=True)
                if is_closed
                else AddPermReply(add_topic_count=count, ledger_recorded=True)
            )
            connection.respond_nowait(frame, fields=schema.encode(header))

        def on_applied(reply: Reply) -> None:
            if reply == Done(changed=True):
                log.info("write_perm.changed", group=name, closed=is_closed)
            if change_id is not None:
                self._recorded.append(change_id)
            confirm()

        def on_failed(error: Exception) -> None:
            response = refusal(error)
            connection.respond_nowait(frame, response.code, remark=response.remark)

        if change_id in self._recorded:
            confirm()
        elif not is_closed and broker.state.closure.stage != Stage.OPEN:
            remark = (
                f"broker group {name} is being retired, so reopening it moves keys; to do that, "
                f"run: dledger admin retireBrokerGroup -b {name} --reopen"
            )
            connection.respond_nowait(frame, ResponseCode.INVALID_PARAMETER, remark=remark)
        else:
            command = SetClosed(stamped_ms=broker.now_ms(), is_closed=is_closed)
            broker.proposer.propose(command, on_applied, on_failed)
            broker.flush()


@frozen
class RetirementHandler:
    """Handles code 59220."""

    broker: BrokerContext

    @handles(SetRetirement)
    def set_stage(
        self, request: SetRetirement, context: RequestContext
    ) -> Response[None] | DeferredResponse[Any]:
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        if not broker.state.feature_level.has(PEERS):
            raise UpgradeIncomplete("retiring a broker group", PEERS)
        if not Stage.OPEN <= request.stage <= Stage.RETIRED:
            raise InvalidParameter(f"invalid stage {request.stage} (expected 0 to {Stage.RETIRED})")
        if request.stage == Stage.OPEN:
            reopening = SetClosed(stamped_ms=broker.now_ms(), is_closed=False)
            return broker.proposer.propose_and_respond([reopening], context)
        drained = decode_body(TopicList, context.frame.body).topic_list
        command = AdvanceRetirement(
            stamped_ms=broker.now_ms(),
            stage=request.stage,
            drained=tuple(topic for topic in drained if topic in broker.state.topics),
            messages_total=request.messages_total,
        )
        return broker.proposer.propose_and_respond([command], context)
