"""Obtains the cluster's users, consumer groups and changed settings for a new broker group.

Invariants: Nothing is adopted while any known group is silent, because that group may have the only
record of a deletion. A group that finds no older one keeps looking, because a name server that has
just restarted proves nothing. It stops when a younger group has finished: that group has met the
older ones, if there are any, and makes them known even while they are down.

See also: docs/decisions/peer-reports.md.
"""

from collections.abc import Iterator, Mapping, Sequence
from math import inf
from typing import Final

import structlog
import trio
from attrs import define, field

from dledger_py.actors import ChoreTask
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.peers.catalogue import GROUP_COPY, USER_COPY
from dledger_py.broker.peers.sources import FAILURES, Source, find_sources
from dledger_py.broker.state.cbor import decode
from dledger_py.broker.state.commands.copies import AdoptDefinitions
from dledger_py.broker.state.errors import MalformedCommand
from dledger_py.broker.state.feature_level import FIRST
from dledger_py.broker.state.names import PREDEFINED_GROUPS
from dledger_py.broker.state.recorded_settings import Change
from dledger_py.ledger.errors import Indefinite, LedgerError, NotLeader
from dledger_py.remoting.commands.definitions import GROUP, USER, Definition, DefinitionSummary
from dledger_py.remoting.definition_tables import Table, Tables, decide
from dledger_py.remoting.router import Refused
from dledger_py.runtime import reactor

log = structlog.get_logger()

SETTLE_S: Final = 2.0
"""How long all groups must have been available before their definitions are final. A tool that
listed the groups before this one registered needs this time to deliver a deletion to the others.
"""

RETRY_S: Final = 1.0
PAUSE_S_MIN: Final = 0.1
PAUSE_S_MAX: Final = 10.0
ALONE_S: Final = 10.0
"""How often a group that knows no other group queries a name server.

It usually learns of another group sooner, because groups report to each other (see `reporter`).
"""

BATCH_SIZE: Final = 500  # Applying this many definitions takes a few milliseconds.


@define(eq=False)
class Adopter(ChoreTask):
    """Adopts the definitions while this member is the leader, and then ends."""

    broker: BrokerContext
    waits_for: str = field(default="", init=False)
    """What delays the adoption, or empty if no older group is known."""
    _has_settled: bool = field(default=False, init=False)
    _alone_until: float = field(default=-inf, init=False)
    """When a lookup that found no other group must be repeated, in Trio's time."""

    def age_ms(self) -> int | None:
        """Return the time since this group was founded, or None if an earlier release did that."""
        state = self.broker.state
        if state.feature_level.number == FIRST:
            return 0
        founded_ms = state.adoption.founded_ms
        return None if founded_ms is None else self.broker.now_ms() - founded_ms

    @property
    def is_pending(self) -> bool:
        """Whether the adoption is in progress or may still start."""
        state = self.broker.state
        return state.adoption.is_pending or state.feature_level.number == FIRST

    async def work(self) -> None:
        broker, pause_s = self.broker, PAUSE_S_MIN
        while self.is_pending:
            if not broker.leadership.leads:
                self.waits_for, self._has_settled = "", False
            elif broker.state.peers.members() or trio.current_time() + pause_s > self._alone_until:
                await self._try_once()
            if self.waits_for:
                await reactor.sleep(SETTLE_S if self._has_settled else RETRY_S)
            else:  # The first pauses are short, so that a new group soon has its users.
                await reactor.sleep(pause_s)
                pause_s = min(pause_s * 1.25, PAUSE_S_MAX)
        self.waits_for = ""

    async def _try_once(self) -> None:
        has_settled, self._has_settled = self._has_settled, False
        try:
            sources = await find_sources(self.broker)
            self._alone_until = -inf if sources else trio.current_time() + ALONE_S
            result = await self._read(sources)
        except FAILURES as error:
            log.debug("definitions.no_name_server", reason=str(error))
            return
        if result is None:
            return
        tables, summaries = result
        chosen = {kind: await _choose(by_group) for kind, by_group in tables.items()}
        if any(map(_matters, (*chosen[USER], *chosen[GROUP]))) and not has_settled:
            self.waits_for, self._has_settled = "changes that may be in flight", True
            return
        try:
            for command in _commands(chosen, self._agreed(summaries), self.broker.now_ms()):
                await self.broker.proposer.commit(command)
        except (NotLeader, Indefinite) as error:  # The next leader repeats the adoption.
            log.debug("definitions.adoption_interrupted", reason=str(error))
        except (LedgerError, MalformedCommand) as error:
            log.warning("definitions.not_adopted", reason=str(error))
        else:
            self.waits_for = ""
            log.info("definitions.adopted", sources=sorted(tables[USER]))

    def _agreed(self, summaries: Sequence[DefinitionSummary]) -> tuple[Change, ...]:
        """Return the changes to settings that all older groups have, except other new ones."""
        changed = [s.changed_settings for s in summaries if s.changed_settings or not s.is_adopting]
        agreed: list[Change] = []
        for name, text in sorted(changed[0].items()) if changed else ():
            if all(settings.get(name) == text for settings in changed):
                try:
                    agreed += self.broker.settings.validate({name: text})
                except Refused as error:
                    log.warning("settings.passed_over", setting=name, reason=error.remark)
        return tuple(agreed)

    async def _read(
        self, sources: Mapping[str, Source]
    ) -> tuple[dict[str, dict[str, Table]], list[DefinitionSummary]] | None:
        """Return the older groups' tables by kind and their summaries, or None to try again."""
        own_age_ms = self.age_ms() or 0  # It is read first, so two groups never both seem older.
        older, silent, may_end = [], {}, False
        for name, source in sources.items():
            try:
                summary = await source.summary()
            except FAILURES as error:
                silent[name] = str(error)
                continue
            if summary is not None:
                is_older = summary.age_ms is None or summary.age_ms >= max(own_age_ms, 1)
                older += [(source, summary)] if is_older else []
                may_end = may_end or is_older or not summary.is_adopting
        tables: dict[str, dict[str, Table]] = {USER: {}, GROUP: {}}
        for source, _ in () if silent else older:
            try:
                for kind, by_group in tables.items():
                    by_group[source.name] = await source.table(kind)
            except FAILURES as error:
                silent[source.name] = str(error)
        waits_for = " and ".join(f"{name} ({reason})" for name, reason in silent.items())
        if waits_for and waits_for != self.waits_for:
            log.info("definitions.adoption_delayed", waits_for=waits_for)
        self.waits_for = waits_for
        return (tables, [summary for _, summary in older]) if may_end and not silent else None


async def _choose(tables: Tables) -> list[Definition]:
    """Return the cluster's version of each name that is not undecided, oldest first."""
    chosen = []
    for number, name in enumerate(sorted({n for t in tables.values() for n in t.definitions})):
        if (group := decide(name, tables)) is not None:
            chosen.append(tables[group].get(name))
        if number % BATCH_SIZE == 0:
            await trio.lowlevel.checkpoint()
    return sorted(chosen, key=lambda definition: definition.changed_ms or 0)


def _matters(definition: Definition) -> bool:
    """Check whether adopting a definition gives this group something that it does not have."""
    is_predefined = definition.name in PREDEFINED_GROUPS and not definition.fingerprint
    return definition.fingerprint is not None and not is_predefined


def _commands(
    chosen: Mapping[str, list[Definition]], settings: tuple[Change, ...], now_ms: int
) -> Iterator[AdoptDefinitions]:
    for kind, definitions in chosen.items():
        for start in range(0, len(definitions), BATCH_SIZE):
            batch = definitions[start : start + BATCH_SIZE]
            contents = [decode(d.content) for d in batch if d.fingerprint is not None]
            times = [(kind, d.name, d.changed_ms) for d in batch if d.changed_ms is not None]
            yield AdoptDefinitions(
                stamped_ms=now_ms,
                users=tuple(map(USER_COPY.from_primitives, contents)) if kind == USER else (),
                groups=tuple(map(GROUP_COPY.from_primitives, contents)) if kind == GROUP else (),
                times=tuple(times),
            )
    yield AdoptDefinitions(stamped_ms=now_ms, is_last=True, settings=settings)
