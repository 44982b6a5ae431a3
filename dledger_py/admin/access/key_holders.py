"""Finds every server that has a key file, and asks which keys it uses."""

from collections.abc import Collection, Iterable
from ipaddress import ip_address

from dledger_py.admin.requests.addresses import expand_names
from dledger_py.admin.requests.missing_groups import unrouted_groups
from dledger_py.admin.requests.requester import Requester, ask_for, try_concurrently
from dledger_py.client.errors import AUTH_ERRORS, ClientError, Refused, ResponseError, TlsFailed
from dledger_py.remoting.commands.key_files import GetKeyStatus, KeyStatus
from dledger_py.remoting.commands.route_requests import GetClusterInfo
from dledger_py.remoting.commands.routes import ClusterInfo
from dledger_py.remoting.wire.codes import ResponseCode


async def survey_keys(admin: Requester, without: Collection[str]) -> dict[str, KeyStatus]:
    """Return the status of every broker and name server that has a key file, by address.

    The name servers know the broker groups, and each broker knows its group's members and its name
    servers, so a server that is down or at another site is not overlooked. The brokers come first,
    in an order that does not depend on how the caller spells the name servers.

    *without* lists hosts, addresses and broker groups to leave out.

    **Raises** Refused, which names the servers, unless all of them respond.
    """
    name_servers: set[str] = set(await expand_names(admin.name_servers))
    brokers: set[str] = set()
    groups: dict[str, bool] = {}  # Whether any name server knows an address of the group.
    statuses: dict[str, KeyStatus] = {}
    failures: dict[str, str] = {}

    async def ask(address: str) -> KeyStatus:
        status = await ask_for(admin, address, GetKeyStatus(), KeyStatus)
        if address in name_servers:
            info = await ask_for(admin, address, GetClusterInfo(), ClusterInfo)
            for name, group in {**unrouted_groups(info), **info.broker_addr_table}.items():
                if name not in without:
                    brokers.update(group.members.values())
                    groups[name] = groups.get(name) or bool(group.members)
        brokers.update(status.members)
        name_servers.update(await expand_names(_as_seen_from(address, status.name_servers)))
        return status

    while unasked := [
        address
        for address in sorted((name_servers | brokers) - {*statuses, *failures})
        if not is_excluded(address, without)
    ]:
        results, errors = await try_concurrently(unasked, ask)
        statuses |= results
        failures |= {address: _explain(error) for address, error in errors.items()}
        if not statuses and errors and all(isinstance(e, AUTH_ERRORS) for e in errors.values()):
            raise Refused(next(iter(failures.values())))
    failures |= {f"broker group {name}": "it is not running" for name in groups if not groups[name]}
    if failures:
        raise Refused(
            "every server must take part in a rotation, but these cannot:"
            + "".join(f"\n  {server}: {reason}" for server, reason in sorted(failures.items()))
            + "\nRun the command again when they can. To leave out a machine that is gone for "
            "good, pass --without HOST"
        )
    if not brokers:
        raise Refused("the name servers know no brokers; run the command again when they do")
    order = sorted(statuses, key=lambda address: (address not in brokers, address))
    return {address: statuses[address] for address in order if statuses[address].fingerprint}


def is_excluded(address: str, without: Collection[str]) -> bool:
    """Check whether *without* has this address or its host. A host may have the form name/ip."""
    host, _, port = address.rpartition(":")
    names = host.strip("[]").split("/")
    return address in without or any(n in without or f"{n}:{port}" in without for n in names)


def _as_seen_from(broker: str, name_servers: Iterable[str]) -> list[str]:
    """Replace loopback hosts, which mean the broker's machine and not the caller's."""
    host = broker.rpartition(":")[0]
    return [
        f"{host}:{address.rpartition(':')[2]}"
        if _is_loopback(address) and not _is_loopback(broker)
        else address
        for address in name_servers
    ]


def _is_loopback(address: str) -> bool:
    host = address.rpartition(":")[0].strip("[]")
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _explain(error: ClientError) -> str:
    if isinstance(error, ResponseError) and error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
        return "it cannot change its keys while it runs; upgrade it first"
    if isinstance(error, TlsFailed):
        return f"{error}; if the authority was replaced, copy the current file from any server"
    return str(error)
