"""Authenticates a call from its `authorization` header.

Clients sign only a timestamp, so an eavesdropper can reuse the header for any call until the
timestamp expires. The timestamp must be close to either this machine's time or the brokers' time.
Because either is accepted, a single wrong clock cannot lock clients out.

Source: RocketMQ's DefaultAuthenticationContextBuilder.java, which accepts any timestamp.
"""

import hmac
import re
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

from attrs import define, field

from dledger_py.access.guard import AccessDenied
from dledger_py.client.credentials import Credentials
from dledger_py.grpc.calls import GrpcCall
from dledger_py.proxy.brokers import Brokers
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.clocks import wall_ms
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.statuses import ProxyError
from dledger_py.proxy.users import UserTables

CLIENT_ID_CHARS_MAX: Final = 255  # the brokers' limit
SKEW_S_MAX: Final = 27 * 3600  # Clients send local time as UTC, and some use a 12-hour clock.
SIGNERS_MAX: Final = 20_000  # the maximum number of authenticated connections to remember

_USER: Final = re.compile(r"[ ,]Credential=([^,/ ]*)")
_SIGNATURE: Final = re.compile(r"[ ,]Signature=([0-9A-Fa-f]{40})\b")


@define(eq=False)
class Authenticator:
    """Identifies the client behind each call.

    Without a cluster key, all clients are anonymous.
    """

    _users: UserTables | None
    _brokers: Brokers
    _signers: dict[tuple[str, int], Credentials] = field(factory=dict, init=False)

    async def authenticate_call(self, call: GrpcCall) -> Caller:
        """Authenticate a call and return its caller.

        **Raises** ProxyError if authentication fails or the client id is invalid.
        """
        users, credentials = self._users, None
        if users:
            await users.wait_loaded()
            name = _user_name(call)
            try:
                credentials = await self._verify(users, name, call)
            except AccessDenied as denied:
                users.log_refusal(name, call.remote[0], denied.reason)
                if users.enforces:
                    raise ProxyError(pb.UNAUTHORIZED, str(denied)) from None
        return self._caller(call, credentials)

    def try_authenticate(self, call: GrpcCall) -> Caller | None:
        """Like `authenticate_call`, for a call that has a valid signature or does not need one.

        The signer must already have signed a call on the same connection. In all other cases,
        return None without any side effects.
        """
        users = self._users
        if users is None:
            return self._caller(call, None)
        if not users.is_loaded:
            return None
        if not (name := _user_name(call)):
            return None if users.checks else self._caller(call, None)
        credentials = self._signers.get(call.remote)
        if credentials is None or credentials.access_key != name:
            return None
        secret = credentials.secret_key.encode()
        signed_at = call.metadata.get("x-mq-date-time", "")
        if secret in _secrets_of(users, name) and _matches(secret, signed_at, _signature(call)):
            with suppress(AccessDenied):
                if self._is_recent(_parse_time_ms(signed_at)):
                    return self._caller(call, credentials)
        return None

    def _caller(self, call: GrpcCall, credentials: Credentials | None) -> Caller:
        call.mark_authenticated(credentials.access_key if credentials else "")
        metadata = call.metadata
        client_id = metadata.get("x-mq-client-id", "")
        if not client_id.strip():
            raise ProxyError(pb.CLIENT_ID_REQUIRED, "client id cannot be empty")
        if len(client_id) > CLIENT_ID_CHARS_MAX:
            raise ProxyError(pb.BAD_REQUEST, f"client id exceeds {CLIENT_ID_CHARS_MAX} characters")
        return Caller(client_id, metadata, call.remote, call.deadline, self._users, credentials)

    async def _verify(self, users: UserTables, name: str, call: GrpcCall) -> Credentials:
        if not name:
            raise AccessDenied("no access key")
        signed_at = call.metadata.get("x-mq-date-time", "")
        signed_ms = _parse_time_ms(signed_at)
        signature, secrets = _signature(call), _secrets_of(users, name)
        if not secrets:
            _matches(b"", signed_at, signature)  # Take as long as for an invalid signature.
            raise AccessDenied("unknown access key, or the user is disabled")
        secret = next(
            (candidate for candidate in secrets if _matches(candidate, signed_at, signature)), None
        )
        if secret is None:
            users.refusals.count_failure(name, call.remote[0])
            raise AccessDenied("wrong signature")
        credentials = Credentials(name, secret.decode())
        is_new = self._signers.get(call.remote) != credentials
        if is_new and users.refusals.is_locked(name, call.remote[0], secret):
            raise AccessDenied("too many invalid signatures were received this minute")
        if not self._is_recent(signed_ms):
            await self._confirm_time(signed_ms)
        if is_new:
            if len(self._signers) >= SIGNERS_MAX:
                self._signers.clear()
            self._signers[call.remote] = credentials
        return credentials

    def _is_recent(self, signed_ms: int) -> bool:
        return _is_near(signed_ms, wall_ms()) or _is_near(signed_ms, self._brokers.clocks.now_ms())

    async def _confirm_time(self, signed_ms: int) -> None:
        """Read the brokers' clocks again, in case they have changed, and recheck the timestamp.

        **Raises** AccessDenied if the timestamp is still too far from the brokers' time.
        """
        await self._brokers.read_clocks()
        if not self._is_recent(signed_ms):
            reason = (
                f"x-mq-date-time differs from the cluster's time by over {SKEW_S_MAX // 3600} hours"
            )
            ahead_ms = signed_ms - self._brokers.clocks.now_ms()
            difference = (
                f"{abs(ahead_ms) // 3_600_000} hours {'ahead' if ahead_ms > 0 else 'behind'}"
            )
            raise AccessDenied(reason, f"{reason} ({difference}); correct the client's clock")


def _user_name(call: GrpcCall) -> str:
    return match[1] if (match := _USER.search(call.metadata.get("authorization", ""))) else ""


def _signature(call: GrpcCall) -> bytes:
    match = _SIGNATURE.search(call.metadata["authorization"])
    return bytes.fromhex(match[1]) if match else b""


def _secrets_of(users: UserTables, name: str) -> list[bytes]:
    accounts = users.find(name)
    return [account.secret for account in accounts if account.secret and account.user.enabled]


def _matches(secret: bytes, text: str, signature: bytes) -> bool:
    return hmac.compare_digest(hmac.digest(secret, text.encode(), "sha1"), signature)


def _parse_time_ms(text: str) -> int:
    try:
        return int(datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp() * 1000)
    except ValueError:
        raise AccessDenied("x-mq-date-time is missing or is not a valid time") from None


def _is_near(signed_ms: int, now_ms: int) -> bool:
    return abs(signed_ms - now_ms) <= SKEW_S_MAX * 1000
