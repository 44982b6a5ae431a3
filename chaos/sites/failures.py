"""Describes and draws partial failures: which servers die, and who cannot reach which server."""

from collections.abc import Collection, Iterable
from itertools import product
from random import Random
from typing import Final, Literal, get_args

from attrs import evolve, frozen

from chaos.sites.cluster import NAME_SERVERS, members_of
from chaos.sites.network import CLIENTS, MAIN, OPERATOR, SITES, WEST

BROKERS: Final = {site: [n for n, at in members_of().items() if at == site] for site in SITES}
SERVERS: Final = {site: [*BROKERS[site], NAME_SERVERS[site]] for site in SITES}

Ending = Literal["main returns", "main is rebuilt empty", "west dies while main rejoins"]


@frozen(kw_only=True)
class Failure:
    """A state in which the operator promotes `west`, and what happens after the resend."""

    dead: frozenset[str] = frozenset()
    unreachable: frozenset[tuple[str, str]]
    """Each party with each server that it cannot reach."""
    ending: Ending = "main returns"

    def reached(self, party: str, servers: Iterable[str]) -> list[str]:
        """Return those of the servers that are alive, and that the party can reach."""
        return [s for s in servers if s not in self.dead and (party, s) not in self.unreachable]

    @property
    def survivors(self) -> list[str]:
        """The members of `main` that are alive."""
        return self.reached(MAIN, BROKERS[MAIN])

    @property
    def has_majority(self) -> bool:
        return 2 * len(self.survivors) > len(BROKERS[MAIN])

    @property
    def is_noticed(self) -> bool:
        """Whether the survivors must learn of the promotion before the network heals."""
        name_servers = self.reached(MAIN, NAME_SERVERS.values())
        return bool(
            self.reached(OPERATOR, self.survivors)
            or self.reached(OPERATOR, name_servers)
            or self.reached(WEST, name_servers)
        )

    @property
    def keeps_serving(self) -> bool:
        """Whether `main` has a leader until the network heals."""
        return self.has_majority and not self.is_noticed

    @property
    def common_name_servers(self) -> list[str]:
        """The name servers that `west`, the operator and the clients all reach."""
        return self.reached(
            CLIENTS, self.reached(OPERATOR, self.reached(WEST, NAME_SERVERS.values()))
        )

    def __str__(self) -> str:
        parts = [f"{', '.join(sorted(self.dead))} dead"] if self.dead else []
        for party in (*SITES, OPERATOR, CLIENTS):
            servers = sorted(server for who, server in self.unreachable if who == party)
            parts += [f"{party} cannot reach {', '.join(servers)}"] if servers else []
        return "; ".join([*parts, f"later, {self.ending}"])


def hidden(parties: Collection[str], servers: Collection[str]) -> frozenset[tuple[str, str]]:
    """Return the value of `Failure.unreachable` in which the parties miss all the servers."""
    return frozenset(product(parties, servers))


def draw(seed: int) -> Failure:
    """Return a failure that allows a promotion. The same seed always gives the same failure."""
    random = Random(seed)

    def some(servers: Iterable[str], share: float = 0.5) -> list[str]:
        return [server for server in servers if random.random() < share]

    while True:
        at_west = [random.choice(BROKERS[WEST]), NAME_SERVERS[WEST]]
        # Clients use the stable address, so they reach either all members or none.
        for_clients = some([NAME_SERVERS[MAIN]]) + random.choice([BROKERS[MAIN], []])
        failure = Failure(
            dead=frozenset(some(SERVERS[MAIN], 0.3) + some(at_west, 0.25)),
            unreachable=hidden([MAIN], BROKERS[WEST] + some([NAME_SERVERS[WEST]], 0.7))
            | hidden([WEST], some(SERVERS[MAIN]))
            | hidden([OPERATOR], some(SERVERS[MAIN], 0.6))
            | hidden([CLIENTS], for_clients),
            ending=random.choice(get_args(Ending)),
        )
        if failure.has_majority:  # A promotion is refused while `west` reaches a leader.
            unreachable = failure.unreachable | hidden([WEST], BROKERS[MAIN])
            failure = evolve(failure, unreachable=unreachable)
        if failure.common_name_servers:
            return failure


LINK_DOWN: Final = hidden([MAIN], SERVERS[WEST]) | hidden([WEST], SERVERS[MAIN])

NAMED: Final = {
    "disaster": Failure(unreachable=LINK_DOWN | hidden([OPERATOR, CLIENTS], SERVERS[MAIN])),
    "link-cut": Failure(unreachable=LINK_DOWN, ending="main is rebuilt empty"),
    "dead-brokers": Failure(
        dead=frozenset(BROKERS[MAIN]), unreachable=LINK_DOWN, ending="west dies while main rejoins"
    ),
}
