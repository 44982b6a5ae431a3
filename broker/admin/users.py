"""Handles requests that manage users and their policies. No response contains a plaintext secret.

Source: AdminBrokerProcessor.java.

See also: `dledger_py.access.guard` enforces the policies.
"""

import hashlib
import hmac
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import msgspec
import structlog
from attrs import define, evolve, field

from dledger_py.access.policies import (
    parse_acl,
    parse_policy_type,
    parse_resource,
    parse_word,
    to_acl_info,
)
from dledger_py.access.users import User, check_name, check_secret, join_secrets, split_secrets
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter, NotPermitted
from dledger_py.broker.state.change_times import USER
from dledger_py.broker.state.commands import users as commands
from dledger_py.broker.state.commands.copies import ReplaceUsers, UserCopy
from dledger_py.broker.state.feature_level import TWO_SECRETS
from dledger_py.broker.state.replies import Done, Reply
from dledger_py.remoting.commands.access import (
    AclInfo,
    CreateAcl,
    CreateUser,
    DeleteAcl,
    DeleteUser,
    GetAcl,
    GetUser,
    GetUserTable,
    ListAcls,
    ListUsers,
    UpdateAcl,
    UpdateUser,
    UserInfo,
    UserTableReply,
)
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body, encode_body
from dledger_py.remoting.router import DeferredResponse, Refused, RequestContext, Response, handles
from dledger_py.remoting.wire.codes import ResponseCode

log = structlog.get_logger()

BODY_BYTES_MAX: Final = 1 << 20  # This is enough for about 10,000 policy entries.
OLD_SECRET_SOURCES_MAX: Final = 20  # An operator needs only examples.


@define(eq=False)
class UserHandler:
    """Handles user and ACL requests (codes 3001 to 3010, and 59004)."""

    broker: BrokerContext
    _users_in_digest: list[User] | None = field(default=None, init=False)
    _digest: str = field(default="", init=False)

    @handles(CreateUser)
    def create(self, request: CreateUser, context: RequestContext) -> DeferredResponse[None]:
        with self._checked_request(context) as caller:
            update = self._update_command(request.username, caller, context)
        if update.encrypted_secret is None:
            raise InvalidParameter(f"a password is required for user {update.name}")
        user = User(
            name=update.name,
            encrypted_secret=self._ciphertext_to_store(update.name, update.encrypted_secret),
            is_super=update.is_super is True,
            enabled=update.enabled is not False,
        )
        command = commands.CreateUser(stamped_ms=update.stamped_ms, user=user)
        return self._propose(command, caller, context)

    @handles(UpdateUser)
    def update(self, request: UpdateUser, context: RequestContext) -> DeferredResponse[None]:
        with self._checked_request(context) as caller:
            info = _decode_user(context)
            if info.added_password or info.drops_old_password:
                return self._rotate(_valid_name(request.username), info, caller, context)
            command = self._update_command(request.username, caller, context)
        return self._propose(command, caller, context)

    @handles(DeleteUser)
    def delete(self, request: DeleteUser, context: RequestContext) -> DeferredResponse[None]:
        with self._checked_request(context) as caller:
            command = commands.DeleteUser(**self._change_fields(request.username, caller))
        return self._propose(command, caller, context)

    @handles(GetUser)
    def get(self, request: GetUser, context: RequestContext) -> Response[None]:
        with self._checked_request(context):
            user = self.broker.state.users.get(_valid_name(request.username))
        if user is None:
            return Response()
        secrets = self._secrets_of(user)
        info = _user_info(user, secrets)
        if request.with_rotation and self.broker.state.feature_level.has(TWO_SECRETS):
            uses = self.broker.guard.secret_uses
            sources = sorted(uses.sources_of(user.name, secrets[1])) if secrets[1:] else []
            info = evolve(
                info,
                newest_secret_fingerprint=self._fingerprint(user.name, secrets[:1]),
                old_secret_sources=tuple(sources[:OLD_SECRET_SOURCES_MAX]),
            )
        return Response(body=encode_body(info))

    @handles(ListUsers)
    def list_users(self, request: ListUsers, context: RequestContext) -> Response[None]:
        with self._checked_request(context):
            users = self.broker.state.users
            return _array_response(
                _user_info(user, self._secrets_of(user))
                for user in users
                if request.filter in user.name
            )

    @handles(GetUserTable)
    def table(self, request: GetUserTable, context: RequestContext) -> Response[UserTableReply]:
        """Return the users and their encrypted secrets, or no users if there is no cluster key."""
        broker = self.broker
        broker.require_server(context, "only servers are allowed to read the user table")
        if request.key_fingerprint:
            broker.record_proxy_keys(context.connection, request.key_fingerprint)
        if not broker.has_caught_up():
            raise Refused(
                "this member is still loading user accounts",
                code=ResponseCode.SERVICE_NOT_AVAILABLE,
            )
        users = list(broker.state.users) if broker.guard.keys else []
        if users != self._users_in_digest:
            self._users_in_digest = users
            self._digest = hashlib.sha256(msgspec.json.encode(users)).hexdigest()
        header = UserTableReply(
            cluster_name=broker.config.cluster_name,
            digest=self._digest,
            version=broker.ledger.state_version,
            leads=broker.leadership.leads,
            enforces=broker.config.access.enforces,
        )
        is_unchanged = request.digest == self._digest
        return Response(header, body=b"" if is_unchanged else msgspec.json.encode(users))

    @handles(CreateAcl)
    def create_acl(self, request: CreateAcl, context: RequestContext) -> DeferredResponse[None]:
        return self.update_acl(UpdateAcl(subject=request.subject), context)

    @handles(UpdateAcl)
    def update_acl(self, request: UpdateAcl, context: RequestContext) -> DeferredResponse[None]:
        with self._checked_request(context) as caller:
            acl = decode_body(AclInfo, context.frame.body)
            fields = self._change_fields(_subject_user(acl.subject or request.subject), caller)
            command = commands.PutPolicies(**fields, entries=parse_acl(acl))
        return self._propose(command, caller, context)

    @handles(DeleteAcl)
    def delete_acl(self, request: DeleteAcl, context: RequestContext) -> DeferredResponse[None]:
        with self._checked_request(context) as caller:
            key = None
            if request.resource:
                key = parse_policy_type(request.policy_type), parse_resource(request.resource)
            fields = self._change_fields(_subject_user(request.subject), caller)
        return self._propose(commands.DeletePolicies(**fields, key=key), caller, context)

    @handles(GetAcl)
    def get_acl(self, request: GetAcl, context: RequestContext) -> Response[None]:
        with self._checked_request(context):
            name = _valid_name(_subject_user(request.subject))
        user = self.broker.state.users.get(name)
        if user is None:
            raise Refused(f"user {name} does not exist", code=ResponseCode.USER_NOT_EXIST)
        return Response(body=encode_body(to_acl_info(name, user.entries)) if user.entries else b"")

    @handles(ListAcls)
    def list_acls(self, request: ListAcls, context: RequestContext) -> Response[None]:
        with self._checked_request(context):
            acls = (
                to_acl_info(
                    user.name,
                    [entry for entry in user.entries if request.resource_filter in entry.resource],
                )
                for user in self.broker.state.users
            )
            return _array_response(
                acl for acl in acls if acl.policies and request.subject_filter in acl.subject
            )

    @contextmanager
    def _checked_request(self, context: RequestContext) -> Iterator[User]:
        """Yield the authorised caller. Convert any ValueError in the block to InvalidParameter."""
        caller = self.broker.guard.caller(context)
        if (size := len(context.frame.body)) > BODY_BYTES_MAX:
            raise InvalidParameter(
                f"the request body has {size} bytes, but the limit is {BODY_BYTES_MAX}"
            )
        try:
            yield caller
        except ValueError as error:
            raise InvalidParameter(str(error)) from error

    def _change_fields(self, name: str, caller: User) -> dict[str, Any]:
        """Return the fields that every `UserChange` command has."""
        now_ms = self.broker.now_ms()
        return {"stamped_ms": now_ms, "name": _valid_name(name), "by_super": caller.is_super}

    def _update_command(
        self, name: str, caller: User, context: RequestContext
    ) -> commands.UpdateUser:
        info = _decode_user(context)
        secret = is_super = enabled = None
        if info.password:
            check_secret(info.password)
            assert self.broker.guard.keys is not None
            secret = self.broker.guard.keys.encrypt(name, info.password)
        if info.user_type:
            is_super = parse_word("user type", info.user_type, ("Super", "Normal")) == "Super"
        if info.user_status:
            enabled = parse_word("status", info.user_status, ("enable", "disable")) == "enable"
        if is_super and not caller.is_super:
            raise NotPermitted("only a super user may grant super user status")
        return commands.UpdateUser(
            **self._change_fields(name, caller),
            encrypted_secret=secret,
            is_super=is_super,
            enabled=enabled,
        )

    def _rotate(
        self, name: str, info: UserInfo, caller: User, context: RequestContext
    ) -> DeferredResponse[None]:
        """Add a second secret, or drop the old one.

        The stored text is derived from the applied one, so the command is declined if the user
        changes first. Otherwise, it could bring back a secret that has just been replaced.
        """
        broker, state, keys = self.broker, self.broker.state, self.broker.guard.keys
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        broker.require_level(TWO_SECRETS, "a second secret")
        if info.password or info.user_type or info.user_status:
            raise ValueError("a step of a rotation cannot be combined with other changes")
        user = state.users.get(name)
        if user is None:
            raise Refused(f"user {name} does not exist", code=ResponseCode.USER_NOT_EXIST)
        if user.is_super and not caller.is_super:
            raise NotPermitted("only a super user may change a super user")
        secrets = self._secrets_of(user)
        if keys is None or not secrets:
            raise Refused(f"access.key_file lacks the key that encrypted the secret of {name}")
        kept = secrets[:1]
        if info.added_password:
            check_secret(info.added_password)
            kept = list(dict.fromkeys([info.added_password.encode(), secrets[-1]]))
        user = evolve(user, encrypted_secret=keys.encrypt(name, join_secrets(kept)))
        quotas = sorted(state.user_quotas.by_user.get(name, {}).items())
        command = ReplaceUsers(
            stamped_ms=broker.now_ms(),
            known_times=((name, state.change_times.get(USER, name)),),
            users=(UserCopy(user, tuple((key, *quota) for key, quota in quotas)),),
        )
        return self._propose(command, caller, context)

    def _secrets_of(self, user: User) -> list[bytes]:
        keys = self.broker.guard.keys
        return split_secrets(keys.decrypt(user.name, user.encrypted_secret) if keys else None)

    def _fingerprint(self, name: str, secrets: list[bytes]) -> str:
        keys = self.broker.guard.keys
        assert keys is not None
        return keys.secret_fingerprint(name, keys.encrypt(name, join_secrets(secrets)))

    def _ciphertext_to_store(self, name: str, encrypted: str) -> str:
        """Return the stored ciphertext if the user's secret is unchanged, or else `encrypted`.

        Encrypting the same secret twice gives different ciphertexts. The state machine cannot
        compare the secrets itself, because it does not have the key.
        """
        existing_user, keys = self.broker.state.users.get(name), self.broker.guard.keys
        if existing_user is None or keys is None:
            return encrypted
        old, new = (
            keys.decrypt(name, secret) or b""
            for secret in (existing_user.encrypted_secret, encrypted)
        )
        return existing_user.encrypted_secret if hmac.compare_digest(old, new) else encrypted

    def _propose(
        self,
        command: commands.CreateUser | commands.UserChange | ReplaceUsers,
        caller: User,
        context: RequestContext,
    ) -> DeferredResponse[None]:
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        deferred = context.deferred()
        name = _changed_user(command)

        def on_applied(reply: Reply) -> None:
            if reply == Done(changed=True):
                log.info("access.changed", change=type(command).__name__, user=name, by=caller.name)
            broker.registrar.when_registered(lambda: deferred.respond(Response()))

        broker.proposer.propose(command, on_applied, deferred.refuse)
        return deferred


def _changed_user(command: commands.CreateUser | commands.UserChange | ReplaceUsers) -> str:
    if isinstance(command, ReplaceUsers):
        return command.users[0].user.name
    return command.user.name if isinstance(command, commands.CreateUser) else command.name


def _decode_user(context: RequestContext) -> UserInfo:
    try:
        return decode_body(UserInfo, context.frame.body)
    except MalformedBody:  # Hide the original error, which might quote the password.
        raise ValueError("the request body must be a JSON object describing a user") from None


def _valid_name(name: str) -> str:
    check_name(name)
    return name


def _subject_user(subject: str) -> str:
    kind, _, name = subject.partition(":")
    if kind.lower() != "user":
        raise ValueError(f"invalid subject {subject[:64]!r}: expected User:<name>")
    return name


def _user_info(user: User, secrets: list[bytes]) -> UserInfo:
    return UserInfo(
        username=user.name,
        user_type="Super" if user.is_super else "Normal",
        user_status="enable" if user.enabled else "disable",
        has_two_secrets=len(secrets) > 1 or None,
    )


def _array_response(records: Iterable[object]) -> Response[None]:
    return Response(body=b"[%b]" % b",".join(map(encode_body, records)))
