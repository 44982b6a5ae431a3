"""The command that returns popped messages together with their errors.

Invariant: The texts stay in the log entry. The table of pops holds only their positions, which
disappear with the deliveries, so errors need no table, no limit and no cleanup of their own.

See also: docs/decisions/pop-retry-topics.md.
"""

from attrs import frozen

from dledger_py.broker.state.cbor import encode
from dledger_py.broker.state.commands.pops import FailMessages, HandleChange, ReleaseMessages
from dledger_py.broker.state.feature_level import LAST_ERRORS
from dledger_py.broker.state.handles import PopId, StoredError
from dledger_py.broker.state.replies import Reason
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied

_TAG_AND_VERSION_BYTES = 2


@frozen(kw_only=True)
class ReturnWithErrors:
    """Like `FailMessages` or `ReleaseMessages`, with errors. This requires feature level 8."""

    stamped_ms: int
    errors: bytes
    """The concatenated errors, in UTF-8."""
    sizes: tuple[int, ...]
    """The size of the error of each change, which is 0 if it has none."""
    has_failed: bool
    changes: tuple[HandleChange, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        command_type = FailMessages if self.has_failed else ReleaseMessages
        command = command_type(stamped_ms=self.stamped_ms, changes=self.changes)
        applied = command.apply(tables, position)
        is_well_formed = sum(self.sizes) == len(self.errors) and min(self.sizes, default=0) >= 0
        if not (is_well_formed and tables.feature_level.has(LAST_ERRORS)):
            return applied
        # The encoding is canonical, and the head of any short array has one byte.
        errors_end = _TAG_AND_VERSION_BYTES + len(encode([self.stamped_ms, self.errors]))
        position += errors_end - len(self.errors)
        for change, size, pop_ms in zip(
            self.changes, self.sizes, applied.reply.changed, strict=False
        ):
            queue = tables.pops.get((change.group, change.topic, change.queue_id))
            is_changed = size and not isinstance(pop_ms, Reason)
            if is_changed and queue and (delivery := queue.delivery(PopId(change.offset, pop_ms))):
                delivery.error = StoredError(position, size)
            position += size
        return applied
