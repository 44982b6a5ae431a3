"""The callbacks and guards that an application registers with its `Ledger`."""

from collections.abc import Callable

from attrs import define, field

from dledger_py.ledger.machine import Applied, Committed, RoleView
from dledger_py.ledger.membership.sites import StandbyGuard
from dledger_py.ledger.peers.peer_listener import RequestServer


@define(eq=False, kw_only=True)
class Hooks:
    """The methods of `Ledger` that set these fields describe them."""

    perform: Callable[[Committed, Applied], None] | None = None
    role_callbacks: list[Callable[[RoleView], None]] = field(factory=list)
    member_callbacks: list[Callable[[], None]] = field(factory=list)
    is_state_awaited: Callable[[], bool] = lambda: True
    channels: dict[str, RequestServer] = field(factory=dict)
    standby_guard: StandbyGuard | None = None

    def role_changed(self, view: RoleView) -> None:
        for callback in self.role_callbacks:
            callback(view)

    def members_changed(self) -> None:
        for callback in self.member_callbacks:
            callback()
