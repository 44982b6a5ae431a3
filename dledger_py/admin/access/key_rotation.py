"""Rotates the cluster key, and with it the certificate authority, on running servers.

    step   keys                  ADD_AUTHORITY   SWITCH_AUTHORITY
           old                   A               A, B
    1      old, next new         A, B            A, B
    2      new, old              A, B            B, A
    3      new, retired old      A, B            B

Servers whose files are one step apart accept each other, so a rotation can stop at any point.

Invariants:
- The operator's file has each step before any server does, and is all that is needed to resume.
- A step is taken only when every server reports the previous one.
- A server's file is replaced only if it has the previous step. Of two rotations that start
  together, at most one can therefore reach every server and take its second step. They deliver in
  the same order, so the first server decides which one that is.

See also: docs/guide/operations/cluster-key.md.
"""

from collections.abc import Callable, Collection, Mapping
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Final

import anyio
from attrs import define, evolve

from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys, new_secret
from dledger_py.access.key_replacement import UnexpectedKeys, replace_keys
from dledger_py.admin.access.key_holders import survey_keys
from dledger_py.admin.requests.requester import Requester, ask, decode_response
from dledger_py.client.errors import ClientError, Refused
from dledger_py.remoting.commands.key_files import (
    UNEXPECTED,
    UNWRITABLE,
    KeyFileOutcome,
    KeyStatus,
    ReplaceKeyFile,
)

SETTLING_S: Final = 5.0
"""The pause before the old key is retired. Requests that were signed with it arrive meanwhile, and
each server, which checks its file every 2 s, issues itself a certificate of the new authority.
"""

PROXY_WAIT_S: Final = 10.0
"""How long a proxy may take to notice a change of its file, and to report it to a broker."""

PROXY_CHECK_INTERVAL_S: Final = 0.5
RETIRED_KEYS_MAX: Final = 1_000  # With more, the file would exceed the size limit of secret files.


class Purpose(StrEnum):
    """What a rotation changes in addition to the key. The values appear in the key file."""

    KEY = "key"
    ADD_AUTHORITY = "add-authority"
    SWITCH_AUTHORITY = "switch-authority"


def first_step(keys: ClusterKeys, purpose: Purpose) -> ClusterKeys:
    """Return the contents with which a rotation starts. **Raises** Refused if it is impossible."""
    seeds = keys.authority_seeds
    if purpose is Purpose.ADD_AUTHORITY and len(seeds) > 1:
        raise Refused(
            f"the cluster already has a second authority (ca={authority_list(keys)})",
            hint="when all clients have that value, run `dledger access rotate-key --finish`",
        )
    if purpose is Purpose.SWITCH_AUTHORITY and len(seeds) < 2:
        raise Refused(
            "the cluster has no second authority to switch to",
            hint="add one with `dledger access rotate-key --authority`",
        )
    if len(keys.retired_keys) >= RETIRED_KEYS_MAX:
        raise Refused(
            f"the file has {len(keys.retired_keys)} retired keys, which is the maximum",
            hint="remove those that no user and no backup needs",
        )
    return evolve(
        keys,
        keys=(*keys.keys, new_secret().encode()),
        has_next_key=True,
        authority_seeds=(*seeds, new_secret()) if purpose is Purpose.ADD_AUTHORITY else seeds,
        replaces=keys.fingerprint,
        rotating=purpose.value,
    )


def next_step(keys: ClusterKeys) -> ClusterKeys:
    """Return the contents that follow the first or the second step."""
    seeds, switches = keys.authority_seeds, keys.rotating == Purpose.SWITCH_AUTHORITY
    if keys.has_next_key:
        return evolve(
            keys,
            keys=(keys.keys[-1], *keys.keys[:-1]),
            has_next_key=False,
            authority_seeds=(seeds[-1], *seeds[:-1]) if switches else seeds,
            replaces=keys.fingerprint,
        )
    return evolve(
        keys,
        keys=keys.keys[:1],
        retired_keys=keys.keys[1:] + keys.retired_keys,
        authority_seeds=seeds[:1] if switches else seeds,
        replaces=keys.fingerprint,
    )


def authority_list(keys: ClusterKeys) -> str:
    """Return the value of `ca=` in the cluster's URLs."""
    return ",".join(authority.identifier for authority in keys.authorities)


def _describe(keys: ClusterKeys) -> str:
    if keys.has_next_key:
        return "step 1 of 3: every server accepts the new key"
    if len(keys.keys) > 1:
        return "step 2 of 3: every server signs with the new key"
    return "step 3 of 3: every server refuses the old key"


class _Overtaken(Refused):
    """The first server has another rotation's first step, so ours can never take its second."""


@define(eq=False, kw_only=True)
class KeyRotation:
    """One run of `dledger access rotate-key`."""

    admin: Requester
    """It provides the name servers and the TLS settings, but not the credentials."""
    path: Path
    without: Collection[str] = ()
    """The hosts, addresses and broker groups to leave out."""
    report: Callable[[str], None]
    approve: Callable[[Collection[str]], None]
    """Called with the servers' addresses before they are given a new key. It may raise."""

    async def run(self, purpose: Purpose) -> ClusterKeys:
        """Finish an interrupted rotation or make a new one, and return the file's final contents.

        **Raises** ClientError. The cluster then works as before, and the call can be repeated.
        """
        keys = ClusterKeys.read(self.path)
        statuses = await self._survey(keys)
        self.approve(statuses)
        if keys.rotating:
            self.report("continuing the rotation that this file has started")
            is_sufficient = purpose in (Purpose.KEY, keys.rotating)
            keys = await self._finish(keys)
            if is_sufficient:
                return keys
        else:
            await self._spread(keys)  # A server may have been left out of the last step.
        started = first_step(keys, purpose)
        await self._write(started, over=keys)
        try:
            await self._spread(started)
        except _Overtaken:
            # If this file is also a server's, it would otherwise block the other rotation.
            await self._write(keys, over=started)
            raise
        return await self._finish(started)

    async def _finish(self, keys: ClusterKeys) -> ClusterKeys:
        """Take the file and the servers from any step to the end."""
        while True:
            await self._spread(keys)
            self.report(_describe(keys))
            if len(keys.keys) == 1:
                break
            if not keys.has_next_key:
                await anyio.sleep(SETTLING_S)
            previous, keys = keys, next_step(keys)
            await self._write(keys, over=previous)
        finished = evolve(keys, rotating="")
        await self._write(finished, over=keys)
        return finished

    async def _write(self, keys: ClusterKeys, *, over: ClusterKeys) -> None:
        try:
            await anyio.to_thread.run_sync(
                partial(replace_keys, self.path, keys, expected=over.fingerprint)
            )
        except UnexpectedKeys:
            raise Refused(f"another rotation has changed {self.path}; let it finish") from None
        except OSError as error:
            raise Refused(
                f"cannot write {self.path}: {error.strerror}",
                hint="pass a writable copy with --key-file",
            ) from None

    async def _spread(self, keys: ClusterKeys) -> None:
        """Return when every server and every known proxy reports that it uses these keys."""
        deadline = anyio.current_time() + PROXY_WAIT_S
        while True:
            statuses = await self._survey(keys)
            behind = [at for at, its in statuses.items() if its.fingerprint != keys.fingerprint]
            obstacles = await self._deliver(keys, behind)
            proxies = {
                f"the proxy at {proxy.host}": "it has its own copy of the file"
                for status in statuses.values()
                for proxy in status.proxies
                if proxy.fingerprint != keys.fingerprint and proxy.host not in self.without
            }
            if not behind and not proxies:
                return
            if obstacles or (not behind and anyio.current_time() > deadline):
                raise Refused(
                    f"the keys in {self.path} cannot be delivered to these servers:"
                    f"{_listing(obstacles or proxies)}\n"
                    "Distribute that file to them, and run the command again. They need no restart"
                )
            if not behind:
                await anyio.sleep(PROXY_CHECK_INTERVAL_S)

    async def _deliver(self, keys: ClusterKeys, addresses: Collection[str]) -> dict[str, str]:
        """Send the file to one server at a time, and return those that cannot write it."""
        admin, obstacles = self._signing_with(keys), {}
        sealed = (keys if len(keys.keys) > 1 else evolve(keys, rotating="")).seal()
        for address in addresses:
            try:
                reply = await ask(admin, address, ReplaceKeyFile(), sealed)
            except ClientError as error:
                error.hint = f"the rotation has stopped at {address}; run the command again"
                raise
            result = decode_response(KeyFileOutcome, reply.body, address)
            if result.outcome == UNEXPECTED:
                await self._survey(keys)  # This finds out whether another rotation has won.
                raise Refused(self._describe_conflict({address: result.reason}))
            if result.outcome == UNWRITABLE:
                obstacles[address] = result.reason
        return obstacles

    async def _survey(self, keys: ClusterKeys) -> dict[str, KeyStatus]:
        """**Raises** Refused unless every server has these keys or those of the previous step."""
        statuses = await survey_keys(self._signing_with(keys), self.without)
        if not statuses:
            raise Refused("no server has a key file, because access.key_file is not set")
        if others := {
            address: f"its fingerprint is {status.fingerprint}, not {keys.fingerprint}"
            for address, status in statuses.items()
            if status.fingerprint not in (keys.fingerprint, keys.replaces)
        }:
            address, first = next(iter(statuses.items()))
            is_overtaken = address in others and first.replaces == keys.replaces
            raise (_Overtaken if is_overtaken else Refused)(self._describe_conflict(others))
        if problems := {at: its.problem for at, its in statuses.items() if its.problem}:
            raise Refused(
                f"these servers cannot load their key files:{_listing(problems)}\n"
                f"Copy {self.path} to them, and run the command again"
            )
        return statuses

    def _describe_conflict(self, servers: Mapping[str, str]) -> str:
        return (
            f"these servers have other keys than {self.path}:{_listing(servers)}\n"
            "If another rotation is running, let it finish. Otherwise, copy the current file from "
            "any server that has it over the outdated ones, and run the command again"
        )

    def _signing_with(self, keys: ClusterKeys) -> Requester:
        return evolve(self.admin, access_key=SERVER_USER, secret_key=keys.server_secrets[0])


def _listing(reasons: Mapping[str, str]) -> str:
    return "".join(f"\n  {server}: {reason}" for server, reason in reasons.items())
