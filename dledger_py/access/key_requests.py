"""Handles the requests for the key file, on brokers and on name servers."""

from functools import partial

from attrs import define

from dledger_py.access.cluster_keys import SERVER_USER
from dledger_py.access.guard import Guard
from dledger_py.access.key_file import KeyFile
from dledger_py.access.key_replacement import UnexpectedKeys, replace_keys
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.key_files import (
    REPLACED,
    UNEXPECTED,
    UNWRITABLE,
    GetKeyStatus,
    KeyFileOutcome,
    KeyStatus,
    ReplaceKeyFile,
)
from dledger_py.remoting.router import Refused, RequestContext, Response, handles
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.runtime.host import Host


@define(eq=False)
class KeyFileHandler:
    """Handles codes 59250 and 59251."""

    key_file: KeyFile | None
    guard: Guard
    host: Host

    @handles(GetKeyStatus)
    def get_status(self, request: GetKeyStatus, context: RequestContext) -> Response[None]:
        return Response(body=encode_body(self.status()))

    def status(self) -> KeyStatus:
        if self.key_file is None:
            return KeyStatus()
        keys = self.key_file.keys
        return KeyStatus(
            fingerprint=keys.fingerprint,
            replaces=keys.replaces,
            is_rotating=len(keys.keys) > 1,
            authorities=tuple(authority.identifier for authority in keys.authorities),
            file=str(self.key_file.path),
            problem=self.key_file.problem,
        )

    @handles(ReplaceKeyFile)
    async def replace(self, request: ReplaceKeyFile, context: RequestContext) -> Response[None]:
        if self.guard.caller(context).name != SERVER_USER:
            raise Refused(
                "only a holder of the cluster key may replace it", code=ResponseCode.NO_PERMISSION
            )
        assert self.key_file is not None  # Without one, `caller` refuses.
        return Response(body=encode_body(await self._replace(self.key_file, context.frame.body)))

    async def _replace(self, key_file: KeyFile, sealed: bytes) -> KeyFileOutcome:
        try:
            keys = key_file.keys.unseal(sealed)
            key_file.check(keys)
        except ValueError as error:
            return KeyFileOutcome(outcome=UNEXPECTED, reason=str(error))
        await key_file.reload(self.host)  # The file may have been distributed in another way.
        if key_file.problem or key_file.keys.fingerprint != keys.fingerprint:
            try:
                await self.host.run_in_thread(
                    partial(replace_keys, key_file.path, keys, expected=keys.replaces)
                )
            except UnexpectedKeys as error:
                return KeyFileOutcome(outcome=UNEXPECTED, reason=str(error))
            except ValueError as error:
                return KeyFileOutcome(outcome=UNWRITABLE, reason=str(error))
            except OSError as error:
                reason = f"cannot write {key_file.path}: {error.strerror}"
                return KeyFileOutcome(outcome=UNWRITABLE, reason=reason)
            await key_file.reload(self.host)
        if key_file.keys.fingerprint != keys.fingerprint:
            raise Refused(key_file.problem or f"{key_file.path} was changed by another process")
        return KeyFileOutcome(outcome=REPLACED)
