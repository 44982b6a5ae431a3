"""Adds what only a broker knows to the status of its key file."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

from attrs import evolve

from dledger_py.access.key_requests import KeyFileHandler
from dledger_py.remoting.commands.key_files import KeyStatus, ProxyKeys

if TYPE_CHECKING:
    from dledger_py.broker.context import BrokerContext

LOCKED_OUT_USERS_MAX: Final = 10  # This is enough for a message.

PROXY_SILENCE_MS: Final = 5_000
"""A proxy reports every second. After this time, it has probably turned to another member."""


class BrokerKeyFileHandler(KeyFileHandler):
    """Reports the servers that this member knows, so that a rotation misses none of them."""

    def __init__(self, broker: BrokerContext) -> None:
        super().__init__(broker.key_file, broker.guard, broker.environment.host)
        self.broker = broker

    def status(self) -> KeyStatus:
        broker = self.broker
        others = [name for name in broker.ledger.members.names if name != broker.config.node]
        locked_out = (
            user.name
            for user in broker.users
            if not any(account.secret for account in broker.users.find(user.name))
        )
        return evolve(
            super().status(),
            locked_out_users=tuple(islice(locked_out, LOCKED_OUT_USERS_MAX)),
            members=tuple(broker.client_address_of(name) or name for name in others),
            name_servers=broker.config.namesrv,
            proxies=tuple(
                ProxyKeys(host=host, fingerprint=fingerprint)
                for host, fingerprint, reported_ms in broker.proxy_keys.values()
                if broker.monotonic_ms() - reported_ms < PROXY_SILENCE_MS
            ),
        )
