"""Compares a local cluster's settings with the data that is already in its directory."""

from pathlib import Path

from dledger_py.cluster.errors import ClusterError, NotRunning
from dledger_py.cluster.layout import Layout
from dledger_py.cluster.state import MAIN, read_state


def has_group_processes(directory: Path, broker_names: tuple[str, ...], *, default: bool) -> bool:
    """Check whether each broker group needs its own process. Existing data decides this.

    A shared process keeps the first group's log in a subdirectory, and `group_count` does not.
    """
    if len(broker_names) == 1 or any(directory.glob(f"n[0-9]/{broker_names[0]}/hard-state")):
        return False
    return default or any(directory.glob("n[0-9]/hard-state"))


def check_same_members(layout: Layout) -> None:
    """Check that the directory's data belongs to the same nodes and broker groups.

    Changing the number of members would change what counts as a majority for the existing logs, and
    could lose messages. Broker groups may be added, and so may a standby site, because its members
    do not vote.
    """
    try:
        previous_state = read_state(layout.directory)
    except NotRunning:
        return
    for site in previous_state.sites:
        previous_nodes = [s.name for s in previous_state.brokers if s.site == site]
        nodes = [member.node for member in layout.members_at(site)]
        if previous_nodes != nodes:
            brokers = "brokers" if site == MAIN else "standby brokers"
            raise ClusterError(
                f"the data in {layout.directory} belongs to {len(previous_nodes)} {brokers} "
                f"({', '.join(previous_nodes)}), not {len(nodes)}",
                hint=f"start the same number of {brokers}, or choose another directory.",
            )
    previous_names = previous_state.broker_names
    if previous_names != layout.broker_names[: len(previous_names)]:
        raise ClusterError(
            f"the data in {layout.directory} belongs to {_groups(previous_names)}, "
            f"not to {_groups(layout.broker_names)}",
            hint="start at least the same broker groups, or choose another directory.",
        )


def _groups(names: tuple[str, ...]) -> str:
    return f"group {names[0]}" if len(names) == 1 else f"groups {', '.join(names)}"
