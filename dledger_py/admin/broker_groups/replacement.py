"""Checks a member's replacement, and plans the addition that completes it below feature level 9.

See also: `ledger.membership.moves` for the replacement that a leader records as one change.
"""

from collections.abc import Mapping

from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.membership import parse_pairs, permanent_learners
from dledger_py.client.errors import ClientError, InvalidAddress, Refused
from dledger_py.client.transport.addresses import parse_address
from dledger_py.remoting.commands.operations import ChangeMembers


def plan_addition(node: str, address: str | None, runtime: Mapping[str, str]) -> ChangeMembers:
    """Return the change that adds *node* again, given the runtime statistics of its leader.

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
    return ChangeMembers(
        change="add",
        node=node,
        address=address,
        stays_learner=node in permanent_learners(runtime),
        site=parse_pairs(runtime.get("raftSites", ""), "=").get(node),
    )


def _checked_peer_address(address: str) -> str:
    try:
        parse_address(address)
    except InvalidAddress as error:  # Its own hint assumes the address of a name server.
        error.hint = "specify the address on which the member accepts its peers"
        raise
    return address.strip()


def advise_addition(
    error: ClientError, situation: str, broker_name: str, addition: ChangeMembers
) -> None:
    """Extend the error's hint with the command that completes the replacement."""
    command = f"dledger admin addMember -b {broker_name} -m {addition.node} -a {addition.address}"
    command += f" --site {addition.site}" if addition.site else ""
    command += " --learner" if addition.stays_learner else ""
    advice = f"{situation}; to add it again, run `{command}`"
    error.hint = f"{error.hint}; {advice}" if error.hint else advice
