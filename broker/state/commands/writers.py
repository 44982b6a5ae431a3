"""The command that changes the table of writers (see `state.writers`)."""

from attrs import frozen

from dledger_py.broker.state.feature_level import CLAIMS
from dledger_py.broker.state.replies import Done, Reason, decline
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.writers import Writer
from dledger_py.ledger.machine import Applied


@frozen(kw_only=True)
class RecordWriters:
    """Add writers, given as pairs of a number and a term, and remove those that have no objects."""

    stamped_ms: int
    added: tuple[tuple[int, int], ...]
    removed: tuple[int, ...] = ()

    def apply(self, tables: Tables, position: int) -> Applied:
        if not tables.feature_level.has(CLAIMS):
            return decline(Reason.FORBIDDEN, f"claims on objects need feature level {CLAIMS}")
        for number in self.removed:
            tables.writers.by_number.pop(number, None)
        for number, term in self.added:
            tables.writers.by_number.setdefault(number, Writer(number, term, self.stamped_ms))
        return Applied(Done(changed=True))
