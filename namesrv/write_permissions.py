"""Handles `wipeWritePerm` and `addWritePerm`, which close a broker group and reopen it.

The request is passed to the group's leader, which records it in the log and registers again. The
decision therefore outlives every name server. Apache's brokers, and groups below feature level 8,
cannot record it. Their routes are changed here, until their topics next change.
"""

from collections.abc import Callable
from typing import Any

import structlog
from attrs import frozen

from dledger_py.namesrv.records import ConnectionId
from dledger_py.namesrv.routes import RouteTable
from dledger_py.remoting.commands.routing import (
    AddPermReply,
    AddWritePerm,
    WipePermReply,
    WipeWritePerm,
)
from dledger_py.remoting.router import (
    Connection,
    DeferredResponse,
    Refused,
    RequestContext,
    Response,
    handles,
)
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import Frame, render_fields

log = structlog.get_logger()


@frozen
class WritePermissionHandler:
    """Handles codes 205 and 327."""

    table: RouteTable
    connection: Callable[[ConnectionId], Connection | None]
    """Returns the open connection with this id."""

    @handles(WipeWritePerm)
    def wipe(
        self, request: WipeWritePerm, context: RequestContext
    ) -> Response[WipePermReply] | DeferredResponse[Any]:
        if deferred := self._pass_to_leader(request, context):
            return deferred
        count = self.table.wipe_write_perm(request.broker_name)
        log.info("write_perm.wiped", broker_name=request.broker_name, topics=count)
        return Response(WipePermReply(wipe_topic_count=count))

    @handles(AddWritePerm)
    def add(
        self, request: AddWritePerm, context: RequestContext
    ) -> Response[AddPermReply] | DeferredResponse[Any]:
        if deferred := self._pass_to_leader(request, context):
            return deferred
        count = self.table.add_write_perm(request.broker_name)
        log.info("write_perm.added", broker_name=request.broker_name, topics=count)
        return Response(AddPermReply(add_topic_count=count))

    def _pass_to_leader(
        self, request: WipeWritePerm | AddWritePerm, context: RequestContext
    ) -> DeferredResponse[Any] | None:
        """Return the leader's deferred response, or None if the group cannot record the request.

        **Raises** Refused if the group has no leader.
        """
        name = request.broker_name
        is_lost = any(lost.broker_name == name for lost in self.table.lost_groups())
        if not is_lost and not self.table.can_be_closed(name):
            return None
        leader_id = self.table.leader_connection(name)
        leader = None if leader_id is None else self.connection(leader_id)
        if leader is None:
            raise Refused(
                f"broker group {name!r} has no leader that could record the change; repeat the "
                "command when it is running",
                code=ResponseCode.SERVICE_NOT_AVAILABLE,
            )
        deferred = context.deferred()

        def on_reply(frame: Frame | None) -> None:
            if frame is None:
                remark = f"the leader of {name!r} did not confirm the change; repeat the command"
                deferred.refuse(Refused(remark, code=ResponseCode.SERVICE_NOT_AVAILABLE))
            else:
                fields = render_fields(frame.fields)
                deferred.respond(Response(code=frame.code, remark=frame.remark, rendered=fields))

        leader.request(request, on_reply=on_reply)
        return deferred
