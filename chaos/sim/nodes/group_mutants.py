"""Planted bugs in broker groups that stop, close or pause. Each has a short plan that finds it."""

from attrs import evolve

from chaos.sim.mutants.planted_bug import Patch
from chaos.sim.nodes.members import SECOND_GROUP
from chaos.sim.nodes.mix import Feature, Mix
from chaos.sim.nodes.mutants import Mutant
from chaos.sim.nodes.plan import Fault
from dledger_py.broker.registration import placements
from dledger_py.broker.state.closure import Closure
from dledger_py.broker.state.resizes import Resizes
from dledger_py.client.transport import routes
from dledger_py.client.transport.route_tables import TopicRoute, parse_route
from dledger_py.namesrv.queue_lists import QueueLists

OUTAGE = Fault(at_s=9, kind="group stop", target="n0", other="n0", group=SECOND_GROUP, for_s=8)
CLOSURE = evolve(OUTAGE, kind="closure", size=0.1)
RESIZE = evolve(OUTAGE, at_s=6, kind="resize", for_s=12)
RETIREMENT = evolve(RESIZE, kind="retirement")
RESTART = evolve(OUTAGE, for_s=0.5, size=1)
"""The second group starts again from the snapshot that it wrote when it stopped."""


def wait_for_every_group(topic: str, body: bytes) -> TopicRoute:
    route = parse_route(topic, body)
    listed = frozenset(queue.broker for queue in route.key_queues)
    return evolve(route, unwritable_brokers=listed) if route.unwritable_brokers else route


def ignore_permissions(topic: str, body: bytes) -> TopicRoute:
    """Send to a closed broker group, as Apache's producers do."""
    route = parse_route(topic, body)
    return evolve(route, unwritable_brokers=route.unwritable_brokers.difference(route.groups))


def _mutant(name: str, finding: str, faults: tuple[Fault, ...], *patches: Patch) -> Mutant:
    mix = Mix.of(Feature.TWO_GROUPS)
    return Mutant(name=name, finding=finding, patches=patches, faults=faults, mix=mix, seconds=20)


MUTANTS = (
    _mutant(
        "a queue list omits a broker group that is down",
        "moved",
        (OUTAGE,),
        (QueueLists, "_count_of_absent", lambda *_args: None),
    ),
    _mutant(
        "all keys wait for a broker group that is down",
        "W37",
        (),
        (routes, "parse_route", wait_for_every_group),
    ),
    _mutant(
        "a closed broker group accepts ordered messages",
        "reopened: broker-b acknowledged",
        (CLOSURE,),
        (Closure, "rejects", lambda *_args: False),
        (routes, "parse_route", ignore_permissions),
    ),
    _mutant(
        "a closed broker group registers its topics as writable",
        "reopened: a route offered",
        (CLOSURE,),
        (placements, "PERM_WRITE", 0),
    ),
    _mutant(
        "a snapshot omits the paused topics",
        "reopened: broker-b acknowledged AppPlain",
        (RESIZE, RESTART),
        (Resizes, "rows", lambda _self: []),
    ),
    _mutant(
        "a snapshot omits the stage of a retirement",
        "reopened: broker-b acknowledged",
        (RETIREMENT, RESTART),
        (Closure, "row", lambda self: (self.is_closed, 0, ())),
    ),
)
