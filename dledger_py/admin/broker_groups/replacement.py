"""Checks a member's replacement before it is requested.

See also: `ledger.membership.moves` for the replacement that a leader records as one change.
"""

from collections.abc import Mapping

from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.membership import parse_pairs
from dledger_py.client.errors import InvalidAddress, Refused
from dledger_py.client.transport.addresses import parse_address


def replacement_address(node: str, address: str | None, runtime: Mapping[str, str]) -> str:
    """Return the peer address at which *node* rejoins, given the runtime statistics of its leader.

    **Raises** Refused if the address is unknown or invalid, or if the member is part of a move.
    """
    addresses = parse_pairs(runtime.get("raftAddresses", ""), "=")
    for new, old in parse_pairs(runtime.get("raftReplaces", ""), "=").items():
        # A removal would end the move, and both members would vote, unless the old one is gone.
        if node in (new, old) and old in addresses:
            raise Refused(
                f"{node} cannot be replaced while {new} is taking the place of {old}",
                hint="repeat the `dledger machine` command that started the move, or run "
                "`dledger machine cancel` and then repeat this command",
            )
    address = addresses.get(node) if address is None else _checked_peer_address(address)
    if address is None:
        raise UnknownName(f"the broker group has no peer address for {node!r}; specify the address")
    return address


def _checked_peer_address(address: str) -> str:
    try:
        parse_address(address)
    except InvalidAddress as error:  # Its own hint assumes the address of a name server.
        error.hint = "specify the address on which the member accepts its peers"
        raise
    return address.strip()
