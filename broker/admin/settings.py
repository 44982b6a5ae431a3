"""Handles requests that show a member's settings or change them at runtime.

Each member has its own settings and saves changes to its own disk. The member that receives a
change forwards it to all other members, so that the new settings still apply after a leader change.
The request succeeds only if every member applied the change. Changes are idempotent.

Source: docs/development/protocol/admin.md; AdminBrokerProcessor.java.
"""

from typing import Any, Final

import trio
from attrs import define, field

from dledger_py.access.forwarding import FORWARDED_BY
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter
from dledger_py.broker.settings.apache_view import rocketmq_settings
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.operations import (
    GetBrokerConfig,
    GetBrokerConfigReply,
    UpdateBrokerConfig,
)
from dledger_py.remoting.commands.settings_text import decode_settings
from dledger_py.remoting.commands.topics import DataVersion
from dledger_py.remoting.router import Refused, RequestContext, Response, handles

MEMBER_TIMEOUT_S: Final = 3.0  # Per member. Admin tools time out after five seconds.
CHANGES_MAX: Final = 100  # Settings per request.


@define(eq=False)
class SettingsHandler:
    """Handles settings requests (codes 25 and 26)."""

    broker: BrokerContext
    _change_lock: trio.Lock = field(factory=trio.Lock, init=False)

    @handles(GetBrokerConfig)
    def show(
        self, request: GetBrokerConfig, context: RequestContext
    ) -> Response[GetBrokerConfigReply]:
        """Return the settings as `key=value` lines."""
        settings = rocketmq_settings(self.broker.config, leads=self.broker.leadership.leads)
        text = "".join(f"{key}={value}\n" for key, value in settings.items())
        version = encode_body(DataVersion()).decode()
        header = GetBrokerConfigReply(version=version, now_ms=self.broker.now_ms())
        return Response(header, body=text.encode())

    @handles(UpdateBrokerConfig)
    async def change(self, request: UpdateBrokerConfig, context: RequestContext) -> Response[None]:
        """Change settings on every member of the broker group.

        **Raises** NotPermitted or InvalidParameter if the change is rejected, in which case no
        member applies it. **Raises** Refused if any member failed to save the change.
        """
        changes = decode_settings(context.frame.body)
        if not changes:
            raise InvalidParameter(
                "the request contains no settings; expected one key=value per line"
            )
        if len(changes) > CHANGES_MAX:
            raise InvalidParameter(
                f"the request has {len(changes)} settings, but the limit is {CHANGES_MAX}"
            )
        freezes_before = self.broker.freezes.count
        async with self._change_lock:
            try:
                await self.broker.settings.change(changes)
            except OSError as error:
                raise Refused(f"cannot save the settings: {error}") from error
        if FORWARDED_BY not in context.frame.fields:
            await self._forward_to_members(context, freezes_before)
        return Response()

    async def _forward_to_members(self, context: RequestContext, freezes_before: int) -> None:
        failures: list[str] = []

        async def forward(member: str) -> None:
            self.broker.freezes.check()
            if self.broker.freezes.count != freezes_before:  # A later change may have followed.
                failures.append(f"{member} was skipped, because this member was frozen")
                return
            reply: Any = await self.broker.leadership.relay_to_member(
                member, context, MEMBER_TIMEOUT_S
            )
            if reply is None:
                failures.append(f"{member} did not respond")
            elif reply.code != 0:
                failures.append(f"{member} returned an error: {reply.remark or reply.code}")

        async with trio.open_nursery() as nursery:
            for member in self.broker.other_members():
                nursery.start_soon(forward, member)
        if failures:
            raise Refused(
                "the settings were changed, but not on all members of the group: "
                f"{'; '.join(sorted(failures))}. Retry the request when all members are available"
            )
