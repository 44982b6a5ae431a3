"""Moves a broker group to its standby site without losing or failing a write.

The leader first checks that the standby site is ready, while it still serves clients. It then holds
new writes, exchanges the voters in one joint configuration, and steps down. The held writes are
forwarded to the new leader, as are those of clients that still have the old route.
"""

from contextlib import closing
from typing import Final

import structlog
import trio

from dledger_py.broker.archive.membership import ArchiveGuard
from dledger_py.broker.clock.channel import PeerClock
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.leadership.move_guard import serving_objection
from dledger_py.broker.leadership.profile import profile_of
from dledger_py.broker.sites.peers import request_statuses
from dledger_py.monitoring.health import describe_skew
from dledger_py.monitoring.succession import Succession, standby_objections
from dledger_py.remoting.commands.sites import GetSiteStatus, SiteStatus
from dledger_py.remoting.router import Refused

log = structlog.get_logger()

CATCH_UP_TIMEOUT_S: Final = 1.0
"""The greatest lag at which a switch starts, because writes wait until the lag is zero."""

ARCHIVE_TIMEOUT_S: Final = 10.0
"""How long a switch waits for a chunk that is being stored."""

CHUNKS_TIMEOUT_S: Final = 2.0
"""How long a switch waits for the standby members to register and to find the newest chunks."""

POLL_INTERVAL_S: Final = 0.05


async def switch(broker: BrokerContext, site: str) -> None:
    """Switch to `site`. Call this on the leader.

    **Raises** Refused if the site is not ready, and LedgerError if the change fails.
    """
    members, writing = broker.ledger.members, broker.archive.writing
    voters = members.voters_at(site)
    if not voters:
        raise Refused(f"{broker.config.broker_name} has no standby members at the site {site!r}")
    with trio.move_on_after(ARCHIVE_TIMEOUT_S) as waiting:
        await writing.acquire()  # No chunk may be recorded that only the old voters have.
    if waiting.cancelled_caught:
        raise Refused("the leader is still storing a chunk of the archive; try again")
    try:
        ready = await _ready_members(broker, site, voters)
        await broker.leadership.prepare(ready[0])
        await _wait_replicated(broker, voters)
        async with broker.leadership.writes_held():
            await _wait_replicated(broker, voters)
            if voters != members.voters_at(site):
                raise Refused(f"the members at the site {site!r} have changed meanwhile; try again")
            await broker.ledger.sites.switch(tuple(dict.fromkeys((*ready, *voters))))
    finally:
        writing.release()
    log.info("site.switched", site=site, voters=voters)


async def _ready_members(broker: BrokerContext, site: str, voters: tuple[str, ...]) -> list[str]:
    """Return the members that could lead. **Raises** Refused unless the site is ready."""
    index, deadline = broker.ledger.applied_index, trio.current_time() + CHUNKS_TIMEOUT_S
    leader = profile_of(broker)
    statuses, failures = await request_statuses(broker, voters, GetSiteStatus())
    while trio.current_time() < deadline and any(
        any(standby_objections(status, leader)) or _chunks_objection(broker, status, index)
        for status in statuses.values()
    ):
        await trio.sleep(POLL_INTERVAL_S)
        statuses, new_failures = await request_statuses(broker, statuses, GetSiteStatus())
        failures |= new_failures

    async def probe(status: SiteStatus) -> None:
        node, stable_address = status.node, status.settings.get("stable_address", "")
        if objection := (
            await serving_objection(broker, node, stable_address)
            or await _clock_objection(broker, node)
            or await ArchiveGuard(broker).new_voter_objection(node)
            or _chunks_objection(broker, status, index)
        ):
            failures[node] = objection

    async with trio.open_nursery() as nursery:
        for status in statuses.values():
            nursery.start_soon(probe, status)
    succession = Succession(site=site, voters=voters, statuses=statuses, failures=failures)
    if objection := succession.switch_objection(leader):
        raise Refused(objection)
    return [node for node in voters if node not in succession.unready(leader)]


async def _clock_objection(broker: BrokerContext, node: str) -> str | None:
    """Read a member's clock. One that has started with a wrong clock may not know of it yet."""
    with closing(PeerClock(node, broker.ledger, broker.clock)) as peer:
        reading = await peer.read()
    if reading is None:
        return "its clock could not be read"
    if broker.clock.is_wrong(reading):
        return f"the clock of {node} {describe_skew(broker.clock.skew_ms(reading))}"
    return None


def _chunks_objection(broker: BrokerContext, status: SiteStatus, index: int) -> str | None:
    """Object to a member whose count of missing chunks omits those recorded up to `index`."""
    is_behind = status.lag is None or status.commit_index < index
    return "it has not caught up" if is_behind and broker.state.archive.chunks else None


async def _wait_replicated(broker: BrokerContext, voters: tuple[str, ...]) -> None:
    with trio.move_on_after(CATCH_UP_TIMEOUT_S):
        await broker.ledger.sites.wait_replicated(voters)
        return
    raise Refused(
        f"the standby site is more than {CATCH_UP_TIMEOUT_S:g} s behind; try again when "
        "'dledger site status' shows that it has caught up"
    )
