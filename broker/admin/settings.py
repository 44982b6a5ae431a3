"""Shows the settings of a member, and changes them while the group runs.

Each member keeps its own settings and writes changes to its disk. The member that is asked has all
others make the same change, so that it survives a change of leader; the answer is success only if
all did. Repeating a change does no harm.

Source: docs/development/protocol/admin.md; AdminBrokerProcessor.java.
"""

from typing import Any, Final

import trio
from attrs import define, field

from dledger_py.access.forwarding import FORWARDED_BY
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter
from dledger_py.broker.settings.apache_view import shown_settings
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.operations import (
    GetBrokerConfig,
    GetBrokerConfigReply,
    UpdateBrokerConfig,
)
from dledger_py.remoting.commands.settings_text import decode_settings
from dledger_py.remoting.commands.topics import DataVersion
from dledger_py.remoting.router import Answer, Refused, RequestContext, handles

MEMBER_TIMEOUT_S: Final = 3.0  # for one of the others; tools wait five seconds for the answer
CHANGES_MAX: Final = 100  # in one request


@define(eq=False)
class SettingsHandler:
    """Codes 25 and 26."""

    broker: BrokerContext
    _changing: trio.Lock = field(factory=trio.Lock, init=False)

    @handles(GetBrokerConfig)
    def show(
        self, request: GetBrokerConfig, context: RequestContext
    ) -> Answer[GetBrokerConfigReply]:
        """The settings, one `key=value` a line."""
        shown = shown_settings(self.broker.config, leads=self.broker.leadership.leads)
        text = "".join(f"{key}={value}\n" for key, value in shown.items())
        version = encode_body(DataVersion()).decode()
        header = GetBrokerConfigReply(version=version, now_ms=self.broker.now_ms())
        return Answer(header, body=text.encode())

    @handles(UpdateBrokerConfig)
    async def change(self, request: UpdateBrokerConfig, context: RequestContext) -> Answer[None]:
        """Change settings of every member of the group.

        Raises: NotPermitted, InvalidParameter: no member changed anything. Refused: some did.
        """
        changes = decode_settings(context.frame.body)
        if not changes:
            raise InvalidParameter("no setting is named: key=value is expected, one a line")
        if len(changes) > CHANGES_MAX:
            raise InvalidParameter(f"{len(changes)} settings at once, {CHANGES_MAX} are possible")
        async with self._changing:
            try:
                await self.broker.settings.change(changes)
            except OSError as error:
                raise Refused(f"the change cannot be written down: {error}") from error
        if FORWARDED_BY not in context.frame.fields:
            await self._tell_others(context)
        return Answer()

    async def _tell_others(self, context: RequestContext) -> None:
        failed: list[str] = []

        async def tell(member: str) -> None:
            reply: Any = await self.broker.leadership.ask(member, context, MEMBER_TIMEOUT_S)
            if reply is None:
                failed.append(f"{member} did not answer")
            elif reply.code != 0:
                failed.append(f"{member} says {reply.remark or reply.code}")

        async with trio.open_nursery() as nursery:
            for member in self.broker.other_members():
                nursery.start_soon(tell, member)
        if failed:
            raise Refused(
                "the settings were changed, but not on all members of the group:"
                f" {'; '.join(sorted(failed))}. Ask again when they are back"
            )
