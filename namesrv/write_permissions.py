"""Handles `wipeWritePerm` and `addWritePerm`, which close a broker group and reopen it.

The request is passed to the group's leader, which records it in the log and registers again. The
decision therefore outlives every name server. Apache's brokers, and groups below feature level 8,
cannot record it. Their routes are changed here, until their topics next change.
"""

from collections.abc import Callable
from typing import Any, Final

import structlog
import trio
from attrs import frozen

from dledger_py.namesrv.records import ConnectionId
from dledger_py.namesrv.routes import RouteTable
from dledger_py.remoting.commands.routing import (
    AddPermReply,
    AddWritePerm,
    WipePermReply,
    WipeWritePerm,
)
from dledger_py.remoting.router import Connection, Refused, RequestContext, Response, handles
from dledger_py.remoting.wire.codes import OUTCOME_UNKNOWN, ResponseCode
from dledger_py.remoting.wire.frame import Frame, render_fields

log = structlog.get_logger()

CONFIRMATION_TIMEOUT_S: Final = 3.0
"""How long a leader has to respond. A frozen one keeps its connection open, and a tool waits 5 s.

The tool can then repeat the request, which reaches the leader that has been elected meanwhile.
"""


@frozen
class WritePermissionHandler:
    """Handles codes 205 and 327."""

    table: RouteTable
    connection: Callable[[ConnectionId], Connection | None]
    """Returns the open connection with this id."""

    @handles(WipeWritePerm)
    async def wipe(
        self, request: WipeWritePerm, context: RequestContext
    ) -> Response[WipePermReply]:
        if self._is_recorded_by_group(request.broker_name):
            return await self._pass_to_leader(request)
        count = self.table.wipe_write_perm(request.broker_name)
        log.info("write_perm.wiped", broker_name=request.broker_name, topics=count)
        return Response(WipePermReply(wipe_topic_count=count))

    @handles(AddWritePerm)
    async def add(self, request: AddWritePerm, context: RequestContext) -> Response[AddPermReply]:
        if self._is_recorded_by_group(request.broker_name):
            return await self._pass_to_leader(request)
        count = self.table.add_write_perm(request.broker_name)
        log.info("write_perm.added", broker_name=request.broker_name, topics=count)
        return Response(AddPermReply(add_topic_count=count))

    def _is_recorded_by_group(self, name: str) -> bool:
        """Check whether a change is for the group's log. A group that is down has no routes."""
        is_lost = any(lost.broker_name == name for lost in self.table.lost_groups())
        return is_lost or self.table.can_be_closed(name)

    async def _pass_to_leader(self, request: WipeWritePerm | AddWritePerm) -> Response[Any]:
        """Return the leader's response. **Raises** Refused if the group has no leader."""
        name = request.broker_name
        leader_id = self.table.leader_connection(name)
        leader = None if leader_id is None else self.connection(leader_id)
        if leader is None:
            raise Refused(
                f"broker group {name!r} has no leader that could record the change; repeat the "
                "command when it is running",
                code=ResponseCode.SERVICE_NOT_AVAILABLE,
            )
        sender, receiver = trio.open_memory_channel[Frame | None](1)
        number = leader.request(request, on_reply=sender.send_nowait)
        frame = None
        with trio.move_on_after(CONFIRMATION_TIMEOUT_S):
            frame = await receiver.receive()
        if frame is None:
            leader.forget(number)
            remark = f"the leader of {name!r} did not confirm the change; {OUTCOME_UNKNOWN}"
            return Response(code=ResponseCode.SYSTEM_ERROR, remark=remark)
        return Response(code=frame.code, remark=frame.remark, rendered=render_fields(frame.fields))
