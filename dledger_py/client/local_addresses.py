"""Lets a server connect to the brokers on its own machine at the addresses on which they listen.

A container often cannot reach the address that it advertises, because that belongs to its host or
to a NAT. Only the socket's destination changes, so a certificate must still be valid for the
advertised host.
"""

from collections.abc import Iterable
from typing import Final

from anyio.abc import ByteStream
from attrs import frozen

from dledger_py.client.environment import ClientEnvironment, dial

_ALL_ADDRESSES: Final = ("0.0.0.0", "::")
_LOOPBACK: Final = "127.0.0.1"  # A listener on `::` accepts IPv4 too.


@frozen(kw_only=True)
class LocalBroker:
    """The two addresses of a broker on this machine, each as a host and a port."""

    advertised: tuple[str, int]
    listen: tuple[str, int]


def local_environment(brokers: Iterable[LocalBroker]) -> ClientEnvironment:
    """Return an environment that does not need the advertised addresses of *brokers*."""
    listeners = {broker.advertised: broker.listen for broker in brokers}

    async def dial_locally(host: str, port: int) -> ByteStream:
        host, port = listeners.get((host, port), (host, port))
        return await dial(_LOOPBACK if host in _ALL_ADDRESSES else host, port)

    return ClientEnvironment(dial=dial_locally)
