"""Commands for groups whose consumers have different tags. They require feature level 8."""

from typing import Self

from attrs import asdict, evolve, frozen

from dledger_py.broker.state import pops
from dledger_py.broker.state.commands.pops import Pop, PopMessages
from dledger_py.broker.state.effects import DueTimeAdvanced, Effect
from dledger_py.broker.state.feature_level import GROUP_TAGS
from dledger_py.broker.state.group_tags import TagRow
from dledger_py.broker.state.handles import PopId
from dledger_py.broker.state.lease_checks import are_ascending, includes_deleted
from dledger_py.broker.state.lease_requests import (
    SortingLeaseRequest,
    offsets_to_runs,
    runs_to_offsets,
)
from dledger_py.broker.state.replies import Done, Popped, Reason
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied


@frozen(kw_only=True)
class RecordTags:
    """Set until when tags are in force. A new tag is ignored if the table has no room."""

    stamped_ms: int
    rows: tuple[TagRow, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        if not tables.feature_level.has(GROUP_TAGS):
            return Applied(Done(changed=False))
        for row in self.rows:
            if tables.group_tags.has_room(row):
                tables.group_tags.put(row)
        return Applied(Done(changed=True))


@frozen(kw_only=True)
class SortingPop(Pop):
    """A pop that can set messages aside."""

    lease_requests: tuple[SortingLeaseRequest, ...]

    @classmethod
    def of(cls, pop: Pop) -> Self:
        """Convert a pop that is not keyed."""
        requests = tuple(
            SortingLeaseRequest(**asdict(request, recurse=False)) for request in pop.lease_requests
        )
        return evolve(cls(**asdict(pop, recurse=False)), lease_requests=requests)


@frozen(kw_only=True)
class PopSortedMessages(PopMessages):
    """Like `PopMessages`, but each `Aside` of a successful lease becomes a released checkpoint."""

    pops: tuple[SortingPop, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        effects: list[Effect] = []

        def lease(pop: Pop, request: SortingLeaseRequest) -> Reason | tuple[int, ...]:
            if request.aside and (reason := _check_aside(tables, pop, request)) is not None:
                return reason
            alone = (evolve(pop, lease_requests=(request,)),)
            applied = PopMessages(stamped_ms=self.stamped_ms, pops=alone).apply(tables, position)
            assert isinstance(applied.reply, Popped)
            ((outcome,),) = applied.reply.outcomes
            effects.extend(applied.effects)
            if request.aside and not isinstance(outcome, Reason):
                effects.append(self._set_aside(tables, pop.group, request))
            return outcome

        outcomes = tuple(
            tuple(lease(pop, request) for request in pop.lease_requests) for pop in self.pops
        )
        return Applied(Popped(outcomes=outcomes), list(dict.fromkeys(effects)))

    def _set_aside(self, tables: Tables, group: str, request: SortingLeaseRequest) -> Effect:
        group_queue, now_ms = (group, request.topic, request.queue_id), self.stamped_ms
        for delay_ms, offsets in request.aside:
            part = evolve(request, runs=offsets_to_runs(offsets))
            tables.pops.pop(group_queue, part, tables, stamped_ms=now_ms, invisible_ms=delay_ms)
            queue = tables.pops.get(group_queue)
            assert queue is not None
            checkpoint = queue.checkpoints[PopId(offsets[0], now_ms)]
            checkpoint.released = checkpoint.changed = True
            tables.put_progress(group_queue, queue.progress)
        return DueTimeAdvanced(*group_queue)


def _check_aside(tables: Tables, pop: Pop, request: SortingLeaseRequest) -> Reason | None:
    """Return why the messages could not be set aside after the lease, or None."""
    parts = [offsets_to_runs(part.offsets) for part in request.aside]
    if pop.ordered or not tables.feature_level.has(GROUP_TAGS) or not all(parts):
        return Reason.INVALID_SETTING
    if not all(are_ascending(runs, request.first_offset) for runs in (request.runs, *parts)):
        return Reason.INVALID_SETTING
    offsets = [offset for runs in (request.runs, *parts) for offset in runs_to_offsets(runs)]
    if len(set(offsets)) < len(offsets) or max(offsets) >= request.next_offset:
        return Reason.INVALID_SETTING
    queue = tables.pops.get((pop.group, request.topic, request.queue_id)) or pops.PopQueue(0)
    is_trimmed = any(includes_deleted(tables, evolve(request, runs=runs)) for runs in parts)
    if is_trimmed or queue.order.is_active:
        return Reason.OUTDATED
    if (
        queue.in_flight + len(offsets) > pops.IN_FLIGHT_MAX
        or tables.pops.count + len(parts) >= pops.CHECKPOINTS_MAX
    ):
        return Reason.TABLE_FULL
    return None
