"""Keeps a result that lacks a broker group from passing for a complete one.

`Requester.broker_groups` and `Requester.topic_hosts` choose the broker groups for every call that
spans several of them, and report here those that they must leave out.

Invariants:
- Outside `partial_results`, a missing group raises an error. Code that ignores the subject
  therefore fails, instead of returning a wrong total.
- The command line and the console open one such block around each command and each page.

Always failing would disable the tools during an outage, and a field in every result could be
ignored. A block probes each group once, so a frozen group costs one timeout, whereas catching the
error of each request would wait for it repeatedly.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from attrs import frozen

from dledger_py.client.errors import ClientError, ResponseError, Unreachable
from dledger_py.remoting.commands.definitions import AWAITING_USERS
from dledger_py.remoting.commands.routes import BrokerData, ClusterInfo

NOT_RUNNING: Final = "is not registered"
NOT_RESPONDING: Final = "does not respond"
NO_LEADER: Final = "has no leader"
NO_USERS: Final = "is new, and has yet to obtain the cluster's users"


class GroupsMissing(Unreachable):
    """Raised when a call concerns broker groups that are unavailable. Nothing was changed.

    `groups` maps the name of each of them to the reason.
    """

    def __init__(self, groups: Mapping[str, str]) -> None:
        ClientError.__init__(self, describe_missing(groups))
        self.groups = dict(groups)
        self.address, self.reason, self.at_once = "", str(self), True


@frozen
class _Block:
    missing: dict[str, str]
    probes: dict[str, str]
    """The result of each probe, by address. Nested blocks share it."""


_BLOCK: Final[ContextVar[_Block | None]] = ContextVar("partial_results", default=None)


@contextmanager
def partial_results() -> Iterator[Mapping[str, str]]:
    """Let the calls in a `with` block continue with the broker groups that are available.

    The yielded mapping receives the name of each missing group, and the reason. A call still raises
    `GroupsMissing` if none of its groups is available. An inner block does not report to an outer
    one.
    """
    outer = _BLOCK.get()
    block = _Block({}, outer.probes if outer else {})
    token = _BLOCK.set(block)
    try:
        yield block.missing
    finally:
        _BLOCK.reset(token)


def report_missing(groups: Mapping[str, str]) -> None:
    """Record missing broker groups. **Raises** GroupsMissing outside `partial_results`."""
    if (block := _BLOCK.get()) is not None:
        block.missing.update(groups)
    elif groups:
        raise GroupsMissing(groups)


def missing_so_far() -> Mapping[str, str]:
    """Return the broker groups that have been reported in the current block, if there is one."""
    block = _BLOCK.get()
    return block.missing if block else {}


def probe_results() -> dict[str, str] | None:
    """Return the results of `requester.probe` by address, or None outside `partial_results`."""
    block = _BLOCK.get()
    return block.probes if block else None


def awaits_users(error: ClientError | None) -> bool:
    """Check whether a request failed because a new broker group has no users yet."""
    return isinstance(error, ResponseError) and error.remark == AWAITING_USERS


def unrouted_groups(info: ClusterInfo) -> dict[str, BrokerData]:
    """Return the broker groups that are known to exist, but are in no route."""
    known = {**(info.standby_groups or {}), **(info.lost_groups or {})}
    return {name: group for name, group in known.items() if name not in info.broker_addr_table}


def describe_missing(groups: Mapping[str, str]) -> str:
    """Return a text such as `broker group broker-b is not registered`."""
    return "; ".join(f"broker group {name} {reason}" for name, reason in sorted(groups.items()))


def qualified(denial: str) -> str:
    """Limit a statement that something does not exist to the broker groups that were searched."""
    return f"in the broker groups that responded, {denial}" if missing_so_far() else denial
