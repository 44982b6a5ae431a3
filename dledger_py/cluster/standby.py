"""Adds the members of a local cluster's second site to their broker groups."""

import trio

from dledger_py.admin import Admin
from dledger_py.client.errors import AUTH_ERRORS, ClientError
from dledger_py.cluster.errors import ClusterError
from dledger_py.cluster.layout import Layout
from dledger_py.cluster.leaders import remaining_groups
from dledger_py.cluster.state import WEST

POLL_INTERVAL_S = 0.1


async def add_standby_members(admin: Admin, layout: Layout, *, timeout_s: float) -> None:
    """Add the members that a broker group lacks, and wait until all of them have joined.

    Existing members keep their roles, so a restart does not undo a switch or a promotion.

    **Raises** ClusterError if *timeout_s* expires first.
    """
    reason = "the brokers did not respond"
    with trio.move_on_after(timeout_s):
        while True:
            try:
                names = remaining_groups(layout.broker_names, await admin.cluster_routes())
                if all([await _join(admin, layout, name) for name in names]):
                    return
                reason = "its members have not received the log"
            except AUTH_ERRORS:
                raise
            except ClientError as error:  # A new group needs a leader and its feature level first.
                reason = str(error)
            await trio.sleep(POLL_INTERVAL_S)
    raise ClusterError(
        f"the site {WEST} did not join within {timeout_s:g} s: {reason}",
        hint=f"the servers' logs are in {layout.directory / 'logs'}",
    )


async def _join(admin: Admin, layout: Layout, broker_name: str) -> bool:
    """Add the members that one group lacks, and return whether all have joined it."""
    (group,) = await admin.site_status(broker_name=broker_name)
    listed = {member.node for member in group.members}
    joined = {node for node, status in group.statuses.items() if status.state != "joining"}
    for status in group.statuses.values():
        if status.state == "standby":  # An admission reaches the members at different times.
            joined -= set(status.arrivals)
    members = layout.members_at(WEST)
    for member in members:
        if member.node not in listed:
            address = layout.peer_address(member.node, broker_name)
            await admin.add_member(member.node, address, broker_name=broker_name, site=WEST)
    return all(member.node in joined for member in members)
