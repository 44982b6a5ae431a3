"""Closes the broker group to producers, retires it, or reopens it.

Tools send `wipeWritePerm` and `addWritePerm` to the name servers, which check the permission. The
request then arrives on the connection over which the leader has registered.

See also: `state.closure` describes the effect.
"""

from typing import Any

import structlog
from attrs import frozen

from dledger_py.broker.admin.versions import if_unchanged
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter
from dledger_py.broker.state.change_times import CLOSURE
from dledger_py.broker.state.commands import Command
from dledger_py.broker.state.commands.closing import AdvanceRetirement, SetClosed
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
from dledger_py.remoting.router import (
    DeferredResponse,
    Refused,
    RequestContext,
    Response,
    handles,
    refusal,
)
from dledger_py.remoting.wire import schema
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import Frame

log = structlog.get_logger()


@frozen
class ClosingHandler:
    """Handles code 59220, and the requests of name servers, which pass on codes 205 and 327."""

    broker: BrokerContext

    def serve(self, connection: Connection, frame: Frame) -> None:
        """Handle a name server's request, and respond once the name servers have the result."""
        if frame.code not in (WipeWritePerm.code, AddWritePerm.code):
            connection.respond_nowait(frame, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
            return
        broker, is_closed = self.broker, frame.code == WipeWritePerm.code

        def confirm(reply: Reply) -> None:
            if reply == Done(changed=True):
                log.info("write_perm.changed", group=broker.config.broker_name, closed=is_closed)
            count = len(broker.state.topics)
            header = (
                WipePermReply(wipe_topic_count=count, ledger_recorded=True)
                if is_closed
                else AddPermReply(add_topic_count=count, ledger_recorded=True)
            )
            connection.respond_nowait(frame, fields=schema.encode(header))

        def refuse(error: Exception) -> None:
            response = refusal(error)
            connection.respond_nowait(frame, response.code, remark=response.remark)

        try:
            if is_closed:
                version = schema.decode(WipeWritePerm, frame.fields).ledger_version
            else:
                version = schema.decode(AddWritePerm, frame.fields).ledger_version
            command = self._command(is_closed=is_closed, version=version)
        except (Refused, schema.Malformed) as error:
            refuse(error)
        else:
            broker.proposer.propose(command, confirm, refuse)
            broker.flush()

    @handles(SetRetirement)
    def set_stage(
        self, request: SetRetirement, context: RequestContext
    ) -> Response[None] | DeferredResponse[Any]:
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        if not Stage.OPEN <= request.stage <= Stage.RETIRED:
            raise InvalidParameter(f"invalid stage {request.stage} (expected 0 to {Stage.RETIRED})")
        command: Command
        if request.stage == Stage.OPEN:
            command = SetClosed(stamped_ms=broker.now_ms(), is_closed=False)
        else:
            drained = decode_body(TopicList, context.frame.body).topic_list
            command = AdvanceRetirement(
                stamped_ms=broker.now_ms(),
                stage=request.stage,
                drained=tuple(topic for topic in drained if topic in broker.state.topics),
                messages_total=request.messages_total,
            )
        commands = if_unchanged(broker.state, (CLOSURE, ""), request.ledger_version, [command])
        return broker.proposer.propose_and_respond(commands, context)

    def _command(self, *, is_closed: bool, version: int | None) -> Command:
        """Return the command for `serve`. **Raises** Refused if it must not take effect."""
        broker, name = self.broker, self.broker.config.broker_name
        if not is_closed and broker.state.closure.stage != Stage.OPEN:
            raise InvalidParameter(
                f"broker group {name} is being retired, so reopening it moves keys; to do that, "
                f"run: dledger admin retireBrokerGroup -b {name} --reopen"
            )
        change = SetClosed(stamped_ms=broker.now_ms(), is_closed=is_closed)
        (command,) = if_unchanged(broker.state, (CLOSURE, ""), version, [change])
        return command
