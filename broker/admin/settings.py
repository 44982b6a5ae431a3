"""Handles requests that show a member's settings or change them at runtime.

A change to the broker group's settings is committed to the log. A change to `MEMBER_SETTINGS` is
saved in each member's file. The member that receives it forwards it to all the others, and it
succeeds only if every member saved it. Changes are idempotent.

Source: docs/internals/protocol/admin.md; AdminBrokerProcessor.java.
"""

from collections.abc import Mapping
from typing import Any, Final

import structlog
import trio
from attrs import define, field

from dledger_py.access.forwarding import FORWARDED_BY
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter, NoLeader, OutcomeUnknown
from dledger_py.broker.leadership.settings_survey import MEMBER_FILES
from dledger_py.broker.settings.apache_view import rocketmq_settings
from dledger_py.broker.settings.live import MEMBER_SETTINGS
from dledger_py.broker.sites.peers import connect_to_member
from dledger_py.broker.state import cbor
from dledger_py.broker.state.commands.settings import ChangeSettings
from dledger_py.client.errors import ClientError, Indefinite, ResponseError
from dledger_py.remoting.commands.capabilities import GetBrokerConfig, GetBrokerConfigReply
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.operations import (
    ChangeGroupSettings,
    GetMemberFiles,
    GetMemberFilesReply,
    UpdateBrokerConfig,
)
from dledger_py.remoting.commands.settings_text import decode_settings, encode_settings
from dledger_py.remoting.commands.topics import DataVersion
from dledger_py.remoting.router import DeferredResponse, Refused, RequestContext, Response, handles
from dledger_py.remoting.stale_input import StaleRequest

log = structlog.get_logger()

MEMBER_TIMEOUT_S: Final = 3.0  # Per member. Admin tools time out after five seconds.
CHANGES_MAX: Final = 100  # Settings per request.


@define(eq=False)
class SettingsHandler:
    """Handles settings requests (codes 25, 26, 59110 and 59111)."""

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

    @handles(GetMemberFiles)
    def show_files(
        self, request: GetMemberFiles, context: RequestContext
    ) -> Response[GetMemberFilesReply]:
        """Return what this member's files say about the group's settings, and its disk's room."""
        files = self.broker.settings.own_files()
        room_bytes, used_bytes = self.broker.disk.own_space() or (None, None)
        header = GetMemberFilesReply(
            room_bytes=room_bytes, used_bytes=used_bytes, is_unfit=not self.broker.fitness.is_fit
        )
        return Response(header, body=cbor.encode(MEMBER_FILES.to_primitives(files)))

    @handles(ChangeGroupSettings)
    def commit(
        self, request: ChangeGroupSettings, context: RequestContext
    ) -> Response[Any] | DeferredResponse[Any]:
        """Commit changes to the log."""
        if not self.broker.leadership.leads:
            return self.broker.leadership.relay(context)
        changes = decode_settings(context.frame.body)
        if listed := ", ".join(changes.keys() & MEMBER_SETTINGS):
            raise InvalidParameter(f"{listed} is not kept in the log; use UPDATE_BROKER_CONFIG")
        return self.broker.proposer.propose_and_respond([self._command(changes)], context)

    @handles(UpdateBrokerConfig)
    async def change(self, request: UpdateBrokerConfig, context: RequestContext) -> Response[None]:
        """Change settings on every member of the broker group.

        **Raises** NotPermitted or InvalidParameter if the change is rejected, in which case no
        member applies it. **Raises** Refused if the change was not committed, or if any member
        failed to save it.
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
        self.broker.settings.validate(changes)
        for_log = {name: text for name, text in changes.items() if name not in MEMBER_SETTINGS}
        changes = {name: text for name, text in changes.items() if name in MEMBER_SETTINGS}
        if for_log:
            await self._commit(for_log, freezes_before)
            log.info("settings.changed", **for_log)
        if not changes:
            return Response()
        async with self._change_lock:
            try:
                await self.broker.settings.change(changes)
            except OSError as error:
                raise Refused(f"cannot save the settings: {error}") from error
        if FORWARDED_BY not in context.frame.fields:
            await self._forward_to_members(context, freezes_before)
        return Response()

    def _command(self, changes: Mapping[str, str]) -> ChangeSettings:
        values = self.broker.settings.validate(changes)
        return ChangeSettings(stamped_ms=self.broker.now_ms(), changes=values)

    async def _commit(self, changes: Mapping[str, str], freezes_before: int) -> None:
        broker = self.broker
        self._check_not_frozen(freezes_before)
        if broker.leadership.leads:
            sender, outcome = trio.open_memory_channel[object](1)
            broker.proposer.propose(self._command(changes), sender.send_nowait, sender.send_nowait)
            if isinstance(error := await outcome.receive(), Exception):
                raise error
            return
        # An async handler cannot relay a write, so the member sends one to itself.
        try:
            async with connect_to_member(broker, broker.config.node) as connection:
                self._check_not_frozen(freezes_before)
                await connection.call(ChangeGroupSettings(), encode_settings(changes))
        except ResponseError as error:
            raise Refused(error.remark or "", code=error.code) from error
        except ClientError as error:
            raise OutcomeUnknown() if isinstance(error, Indefinite) else NoLeader() from error

    def _check_not_frozen(self, freezes_before: int) -> None:
        """**Raises** StaleRequest after a freeze, during which a later change may have followed."""
        self.broker.freezes.check()
        if self.broker.freezes.count != freezes_before:
            raise StaleRequest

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
                "the settings were changed, but not on all members of "
                f"{self.broker.config.broker_name}: "
                f"{'; '.join(sorted(failures))}. Retry the request when all members are available"
            )
