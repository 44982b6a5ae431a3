"""Renews the leases of consumers that are silent but connected (see `owners`)."""

from collections.abc import Iterable

from attrs import define

from dledger_py.broker.leadership.scheduler import Scheduler
from dledger_py.broker.pop.owners import Owner, PopOwners


@define(eq=False)
class HeldLeases(Scheduler[Owner]):
    """Schedules each owner of popped messages for the time at which it counts as silent."""

    owners: PopOwners

    def subscribe(self) -> None:
        super().subscribe()
        self.listen(self.owners.heard, self._heard_from)

    def _heard_from(self, owner: Owner) -> None:
        if owner not in self.due:
            self.schedule(owner)

    def all_keys(self) -> Iterable[Owner]:
        return self.owners.all()

    def due_ms(self, owner: Owner) -> int | None:
        return self.owners.renewal_due_ms(owner)

    def begin(self, owner: Owner, now_ms: int) -> None:
        """Renew the leases of a consumer if it is still silent."""
        due_ms = self.due_ms(owner)
        if due_ms is not None and due_ms <= now_ms:
            self.owners.renew(owner, now_ms)
        self.finish(owner)
