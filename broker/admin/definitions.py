"""Handles the requests that compare the definitions of broker groups, and that repair users.

Invariants: Only servers receive encrypted secrets. The leader responds, because a follower might
not have applied a deletion yet.
"""

from typing import Any

import msgspec
import structlog
from attrs import define

from dledger_py.access.cluster_keys import SERVER_USER
from dledger_py.access.permissions import LIST, on_group
from dledger_py.actors import Chore
from dledger_py.broker.admin.whole_group import relay_to_leader
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import (
    InvalidParameter,
    NotPermitted,
    OutcomeUnknown,
)
from dledger_py.broker.peers.adoption import Adopter
from dledger_py.broker.peers.catalogue import USER_COPY, Catalogue
from dledger_py.broker.peers.sources import FAILURES, TIMEOUT_S, find_sources
from dledger_py.broker.state.cbor import decode
from dledger_py.broker.state.commands.copies import ReplaceUsers
from dledger_py.broker.state.replies import Declined
from dledger_py.ledger.errors import LedgerError
from dledger_py.remoting.commands.definitions import (
    NOUNS,
    USER,
    USERS_PER_REQUEST_MAX,
    CopyUsers,
    DefinitionSummary,
    GetDefinitions,
    GetDefinitionSummary,
    UserNames,
)
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.definition_tables import Table
from dledger_py.remoting.router import Refused, RequestContext, Response, handles

log = structlog.get_logger()


@define(eq=False)
class DefinitionHandler:
    """Handles requests about the definitions of a whole broker group (codes 59130 to 59132)."""

    broker: BrokerContext
    adopter: Chore[Adopter]
    catalogue: Catalogue

    @handles(GetDefinitionSummary)
    async def summary(
        self, request: GetDefinitionSummary, context: RequestContext
    ) -> Response[Any]:
        """Return the state of the adoption, and optionally a digest of each kind."""
        if not self.broker.leadership.leads:
            return await relay_to_leader(self.broker, context, TIMEOUT_S)
        summary = DefinitionSummary(
            age_ms=self.adopter.current.age_ms(),
            is_adopting=self.adopter.current.is_pending,
            waits_for=self.adopter.current.waits_for,
            has_topics=self.catalogue.has_topics(),
            digests={kind: self.catalogue.digest(kind) for kind in NOUNS if request.with_digests},
            changed_settings=self.broker.settings.changed_in_log(),
        )
        return Response(body=encode_body(summary))

    @handles(GetDefinitions)
    async def page(self, request: GetDefinitions, context: RequestContext) -> Response[Any]:
        """Return one page of fingerprints and times."""
        broker, guard = self.broker, self.broker.guard
        if request.kind not in NOUNS:
            raise InvalidParameter(f"the kind must be one of {', '.join(NOUNS)}")
        if not broker.leadership.leads:
            return await relay_to_leader(broker, context, TIMEOUT_S)
        page = self.catalogue.page(request)
        if request.kind != USER and request.with_contents:
            guard.require(context, on_group("*", LIST))
        elif request.kind == USER and page.definitions and guard.keys:
            caller = guard.caller(context)  # Requests about users are checked in every mode.
            if caller.name != SERVER_USER and request.with_contents:
                raise NotPermitted("only servers are allowed to read the user table")
        return Response(body=msgspec.json.encode(page))

    @handles(CopyUsers)
    async def copy_users(self, request: CopyUsers, context: RequestContext) -> Response[Any]:
        """Fetch users from another broker group, and replace this group's versions."""
        broker = self.broker
        caller = broker.guard.caller(context)
        if not caller.is_super:
            raise NotPermitted("only a super user may repair users")
        if not broker.leadership.leads:
            return await relay_to_leader(broker, context, TIMEOUT_S)
        names = decode_body(UserNames, context.frame.body).names
        if len(names) > USERS_PER_REQUEST_MAX:
            raise InvalidParameter(
                f"the request has {len(names)} users, but the limit is {USERS_PER_REQUEST_MAX}"
            )
        known_times = {name: broker.state.change_times.get(USER, name) for name in names}
        table = await self._users_of(request.source)
        contents = filter(None, (table.get(name).content for name in known_times))
        command = ReplaceUsers(
            stamped_ms=broker.now_ms(),
            known_times=tuple(known_times.items()),
            users=tuple(USER_COPY.from_primitives(decode(content)) for content in contents),
        )
        try:
            reply = await broker.proposer.commit(command)
        except LedgerError as error:
            raise OutcomeUnknown from error
        if isinstance(reply, Declined):
            raise Refused(reply.detail)
        for name in known_times:
            log.info("access.changed", change="ReplaceUsers", user=name, by=caller.name)
        return Response()

    async def _users_of(self, source_name: str) -> Table:
        try:
            source = (await find_sources(self.broker)).get(source_name)
            if source is None:
                raise InvalidParameter(f"this cluster has no other broker group {source_name!r}")
            return await source.table(USER)
        except FAILURES as error:
            raise Refused(f"cannot read the users of {source_name}: {error}") from error
