"""The breadth-first search over all steps on all sides."""

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from functools import cache, partial
from itertools import combinations, permutations, product
from typing import Any, NamedTuple
from unittest.mock import patch

from attrs import Factory, define, evolve
from structlog.testing import capture_logs

from chaos.sim.sites import member as member_module
from chaos.sim.sites import properties
from chaos.sim.sites import side as side_module
from chaos.sim.sites.member import (
    GENERATIONS_MAX,
    SITES,
    Log,
    Member,
    founders,
)
from chaos.sim.sites.side import (
    Side,
    Stages,
    Violation,
    add,
    leader_of,
    rejoin,
    remove,
    replace,
    run,
    updated,
)
from dledger_py.ledger.membership import members as rules
from dledger_py.ledger.membership.member_info import decode
from dledger_py.raft.types import NodeId


class Bounds(NamedTuple):
    """The size of the group, and how often each event may still happen."""

    voters: int = 3
    standbys: int = 3
    promotions: int = 2
    replacements: int = 2
    """A removal alone also counts as one, and so does adding the removed directory back."""
    faults: int = 0
    """The number of partitions that split a site, and of interrupted steps."""
    steps: int = 99
    """The length of the longest trace. The other bounds stop a search well before the default."""


class State(NamedTuple):
    """All data directories, on the two sides of the last partition."""

    near: frozenset[Member]
    far: frozenset[Member]
    left: Bounds


@define
class Result:
    """The size of a search, and the shortest trace of each kind of violation."""

    states: int = 0
    transitions: int = 0
    traces: dict[str, list[str]] = Factory(dict)


def explore(bounds: Bounds, until: str = "") -> Result:
    """Visit every state within the bounds, or stop at the violation `until`."""
    # Most of the time would otherwise be spent in these pure functions.
    codecs: dict[str, Any] = {
        name: cache(vars(rules)[name]) for name in ("decode", "decode_roster", "encode_roster")
    }
    try:
        with patch.multiple(rules, **codecs), capture_logs():
            return _search(bounds, until)
    finally:  # This frees the memory, and lets a test change the rules.
        for function in (
            vars(member_module) | vars(side_module) | vars(properties) | globals()
        ).values():
            if hasattr(function, "cache_clear"):
                function.cache_clear()


def _search(bounds: Bounds, until: str) -> Result:
    members = founders(bounds.voters, bounds.standbys)
    first = State(frozenset(members), frozenset(), bounds)
    queue: deque[tuple[State, tuple[str, ...]]] = deque([(first, ())])
    result, seen = Result(), {_key(first)}
    while queue and until not in result.traces:
        state, trace = queue.popleft()
        result.states += 1
        try:
            properties.check_writers(*_by_site(state))
            properties.check_writers(_running(state.near), _running(state.far))
            properties.check_recovery(state.near | state.far)
        except Violation as violation:
            result.traces.setdefault(str(violation), list(trace))
            continue
        for side, is_cut in _sides(state) if len(trace) < bounds.steps else ():
            label = " ".join(map(str, side))
            for command, perform, left in _commands(state, side, is_cut=is_cut):
                try:
                    for ending, after in _outcomes(state, side, perform(), left):
                        result.transitions += 1
                        if (key := _key(after)) not in seen:
                            seen.add(key)
                            queue.append((after, (*trace, f"{label}: {command}{ending}")))
                except Violation as violation:
                    result.traces.setdefault(str(violation), [*trace, f"{label}: {command}"])
    return result


def _running(members: Iterable[Member]) -> Side:
    """Return the newest directory of each name, because they have the same address."""
    return updated(sorted(members))


def _by_site(state: State) -> list[Side]:
    everyone = _running(state.near | state.far)
    return [tuple([m for m in everyone if m.site == site]) for site in SITES.values()]


def _sides(state: State) -> Iterator[tuple[Side, bool]]:
    """Yield the sets of members that can take a step, and whether that needs a new partition."""
    everyone = state.near | state.far
    free = dict.fromkeys((*_by_site(state), *map(_running, (everyone, state.near, state.far))))
    yield from ((side, False) for side in free if side)
    for size in range(1, len(everyone)) if state.left.faults else ():
        for side in combinations(sorted(everyone), size):
            if side not in free and len({member.name for member in side}) == size:
                yield side, True


def _commands(
    state: State, side: Side, *, is_cut: bool
) -> Iterator[tuple[str, Callable[[], Stages], Bounds]]:
    """Yield what can happen on a side, and the bounds that remain after it."""
    left, everyone = state.left._replace(faults=state.left.faults - is_cut), state.near | state.far
    yield "run", partial(run, side), left
    for site in sorted({member.site for member in side}) if left.promotions else ():
        fewer = left._replace(promotions=left.promotions - 1)
        yield f"promote {site}", partial(properties.checked_promotion, everyone, side, site), fewer
    try:
        rested = run(side)[-1]
    except Violation:  # The first command has reported it.
        return
    if not leader_of(rested):
        return
    yield "rejoin", partial(rejoin, rested), left
    fewer = left._replace(replacements=left.replacements - 1)
    for name, generation, *_ in _running(everyone) if left.replacements else ():
        yield f"remove {name}", partial(remove, rested, name), fewer
        yield f"replace {name}", partial(replace, rested, Member(name, generation + 1)), fewer
    for member in rested if left.replacements else ():
        yield f"add {member}", partial(add, rested, member), fewer


def _outcomes(
    state: State, side: Side, stages: Stages, left: Bounds
) -> Iterator[tuple[str, State]]:
    """Yield the state after a step, and after each interruption that the bounds allow."""
    absent = (state.near | state.far).difference(side)
    far = absent if left.faults < state.left.faults else state.far
    numbered = list(enumerate(dict.fromkeys(stages if left.faults else stages[-1:]), 1))
    for number, stage in reversed(numbered):  # A trace is clearer without an interruption.
        if stage == side:
            continue
        members = {member[:2]: member for member in (*absent, *side, *stage)}
        others = frozenset([members[member[:2]] for member in far])
        others = others.union(stage) if far.issuperset(side) else others
        after = State(frozenset(members.values()) - others, others, left)
        if stage == stages[-1]:
            yield "", after
        else:
            fewer = left._replace(faults=left.faults - 1)
            yield f", interrupted at stage {number}", after._replace(left=fewer)


def _key(state: State) -> Hashable:
    """Return a value that is equal for states that differ only by the names within each site."""
    sizes = state.left[:2]
    images = [_images(m, sizes, m in state.far) for m in state.near | state.far]
    return state.left, *min(map(sorted, zip(*images, strict=True)))


@cache
def _images(member: Member, sizes: tuple[int, int], is_far: bool) -> list[int]:
    """Return a number for what the member becomes under each renaming, also with swapped sides."""
    rest = _number((member.generation, *member[3:]))
    return [
        _number((order.index(member.name), log, rest, side))
        for order, log in _renamings(member.log, sizes)
        for side in (is_far, not is_far)
    ]


@cache
def _renamings(log: Log, sizes: tuple[int, int]) -> list[tuple[tuple[NodeId, ...], int]]:
    names = [member.name for member in founders(*sizes)]
    histories: dict[str, list[Hashable]] = {name: [] for name in names}
    for index, (term, configuration) in enumerate(log.entries):
        for name, raw in configuration.details:
            details = decode(raw)
            generation = details.directory_id and 1 + details.directory_id % GENERATIONS_MAX
            nameless = evolve(details, address="", directory_id=generation)
            nameless = evolve(nameless, replaces="itself" if details.replaces else "")
            histories[name].append((index, term, name in configuration.voters, nameless))
    numbers = {name: _number(tuple(history)) for name, history in histories.items()}
    orders = product(permutations(names[: sizes[0]]), permutations(names[sizes[0] :]))
    return [(main + west, _number(tuple(map(numbers.get, main + west)))) for main, west in orders]


@cache
def _number(value: Hashable) -> int:
    """Return a different number for each value."""
    return _number.cache_info().currsize
