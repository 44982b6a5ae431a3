"""Planted bugs in standby sites. Each has a short plan that finds it within a few seeds."""

from collections.abc import Mapping
from typing import Any

from attrs import evolve

from chaos.sim.mutants.planted_bug import Patch
from chaos.sim.nodes.mix import Feature, Mix, Workload
from chaos.sim.nodes.mutants import Mutant
from chaos.sim.nodes.plan import LEADER, Fault
from chaos.sim.nodes.site_outages import EXAMPLES, SITE_LINKS, Effect, Outage, Role, Trouble
from dledger_py.admin.sites.sites import SiteAdmin
from dledger_py.broker.registration.registrar import Registrar
from dledger_py.broker.sites import promotion
from dledger_py.broker.sites.lag import LagMeter
from dledger_py.client import Client, ClientError
from dledger_py.client.errors import AUTH_ERRORS
from dledger_py.client.transport.name_server_queries import NameServerQueries
from dledger_py.ledger.consensus.driver import Driver
from dledger_py.ledger.consensus.site_gate import SiteGate
from dledger_py.ledger.membership.site_control import SiteControl
from dledger_py.namesrv.name_owners import NameOwners
from dledger_py.namesrv.routes import RouteTable
from dledger_py.namesrv.sites import SiteTable
from dledger_py.raft.promotion import LogSummary
from dledger_py.raft.raft import Raft
from dledger_py.raft.types import Kind
from dledger_py.remoting.commands.sites import SiteStatus, StandbyLag

original_lead, original_members_changed = Raft.lead, Registrar.members_changed
original_statuses, original_lag, original_send = SiteAdmin._statuses, LagMeter.lag, Client.send
original_state = vars(SiteControl)["state"].fget


_ONLY_NAME_SERVER_REACHED = Outage(
    (*SITE_LINKS, Trouble(Effect.CUT, Role.OLD_BROKERS, Role.OPERATOR))
)


def lead_without_loss_command(self: Raft, *entries: tuple[int, bytes]) -> None:
    original_lead(self, *(entry for entry in entries if entry[0] == Kind.CONFIG))


def choose_shortest_log(logs: Mapping[str, LogSummary]) -> str:
    return min(logs, key=lambda node: logs[node].last_index)


def stay_in_routes(self: Registrar) -> None:
    if not self._is_routed:
        original_members_changed(self)


async def announce_nothing(*_args: object) -> tuple[list[Any], dict[str, str]]:
    return [], {}


async def query_first_responder(
    _self: object, addresses: Any, _request: object, send: Any, **_options: object
) -> Any:
    try:
        return await send(addresses[0])
    except ClientError as error:
        if not error.retryable:
            raise
        return await send(addresses[-1])


async def statuses_or_raise(*args: Any) -> dict[str, SiteStatus | ClientError]:
    results = await original_statuses(*args)
    for result in results.values():
        if isinstance(result, AUTH_ERRORS):
            raise result
    return results


def state_without_log_while_rejoining(self: SiteControl) -> Any:
    return "joining" if self.is_rejoining else original_state(self)


def lag_at_last_contact(self: LagMeter) -> StandbyLag | None:
    lag = original_lag(self)
    return lag and evolve(lag, behind_ms=0)


async def send_to_other_topic(self: Client, topic: str, body: bytes, **options: Any) -> Any:
    return await original_send(self, "Other" if b"-000001" in body else topic, body, **options)


def _disaster(outage: Outage, *, at_s: float = 4.0, for_s: float = 1.0, size: float = 1.0) -> Fault:
    return evolve(_fault("disaster", at_s=at_s, for_s=for_s, size=size), outage=outage)


def _fault(kind: str, *, at_s: float = 4.0, for_s: float = 1.0, size: float = 1.0) -> Fault:
    return Fault(at_s=at_s, kind=kind, target="n5", other="n0", for_s=for_s, size=size)


def _mutant(name: str, finding: str, faults: tuple[Fault, ...], *patches: Patch) -> Mutant:
    return Mutant(
        name=name,
        finding=finding,
        patches=patches,
        faults=faults,
        mix=Mix.of(Feature.PROMOTION),
        first_seed=3,
        seeds=20,
        seconds=18.0,
    )


def _in_outage(name: str, finding: str, outage: Outage, *patches: Patch) -> Mutant:
    """Return a mutant whose cluster is healed early, so that the time limits apply."""
    return evolve(_mutant(name, finding, (_disaster(outage),), *patches), seconds=6.0)


_GRANT_ANY_NAME = (NameOwners, "objection", lambda *_args: None)

MUTANTS = (
    _in_outage(
        "a promotion does not stop the members that the operator reaches",
        "W39: two sites",
        EXAMPLES["cut link"],
        (SiteAdmin, "_announce", announce_nothing),
    ),
    _in_outage(
        "a name server does not pass the promotion on",
        "W39: the old leader",
        _ONLY_NAME_SERVER_REACHED,
        (SiteTable, "superseding_term", lambda *_args: None),
    ),
    _in_outage(
        "a client believes the first name server that responds",
        "W40",
        EXAMPLES["surviving name server"],
        (NameServerQueries, "query", query_first_responder),
    ),
    _in_outage(
        "a name server gives the name of an absent group to an empty one",
        "W41: ns",
        EXAMPLES["rebuilt site"],
        _GRANT_ANY_NAME,
    ),
    _in_outage(
        "an empty group keeps the routes when the original returns",
        "W41: a name server refuses",
        EXAMPLES["rebuilt site"],
        _GRANT_ANY_NAME,
        (RouteTable, "remove_empty_rivals", lambda *_args: ()),
    ),
    _in_outage(
        "an error of one member ends the command",
        "W42",
        EXAMPLES["expired certificate"],
        (SiteAdmin, "_statuses", statuses_or_raise),
    ),
    _in_outage(
        "a member that rejoins cannot be promoted",
        "W42",
        EXAMPLES["relapse"],
        (SiteControl, "state", property(state_without_log_while_rejoining)),
    ),
    _in_outage(
        "a standby member that has applied nothing does not register",
        "W42",
        EXAMPLES["new standby"],
        (SiteControl, "is_at_inactive_site", False),
    ),
    _in_outage(
        "the reported loss does not grow without contact",
        "W43",
        EXAMPLES["isolated site"],
        (LagMeter, "lag", lag_at_last_contact),
    ),
    _in_outage(
        "a message is lost long before a promotion",
        "lost",
        EXAMPLES["dead site"],
        (Client, "send", send_to_other_topic),
    ),
    _mutant(
        "the old site ignores a name server that knows of the promotion",
        "W33",
        (_disaster(_ONLY_NAME_SERVER_REACHED, for_s=20.0),),
        (SiteControl, "learn_of_promotion", lambda *_args: None),
    ),
    evolve(
        _mutant(
            "the old site ignores the promoted leader",
            "W33",
            (_disaster(EXAMPLES["isolated site"]),),
            (Driver, "_learn_term", lambda *_args: None),
        ),
        first_seed=9,
    ),
    evolve(
        _mutant(
            "a promotion leaves no gap in the offsets",
            "skipped",
            (_disaster(evolve(EXAMPLES["dead site"], lag_s=4.0), at_s=8.0),),
            (Raft, "lead", lead_without_loss_command),
        ),
        mix=Mix.of(Workload.APPLICATIONS, Feature.PULLS, Feature.PROMOTION),
        seconds=24.0,
    ),
    evolve(
        _mutant(
            "a promotion keeps the shortest log",
            "W32",
            (
                Fault(at_s=4.0, kind="cut", target=LEADER, other="n5", for_s=9.0),
                _disaster(EXAMPLES["dead site"], at_s=6.0),
            ),
            (promotion, "choose_log", choose_shortest_log),
        ),
        first_seed=6,
    ),
    _mutant(
        "the old site gives up its log without an operator",
        "W35",
        (_disaster(EXAMPLES["dead site"]),),
        (SiteGate, "is_superseded_by", lambda *_args: False),
    ),
    _mutant(
        "the old site stays in the routes after a switch",
        "W34",
        (_fault("switch"),),
        (Registrar, "members_changed", stay_in_routes),
    ),
)
