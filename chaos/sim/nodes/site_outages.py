"""Describes which parts of the active site fail in a disaster, and who can still reach the rest.

A plan does not know which site will be active, so an outage names roles instead of machines.

See also: `site_disasters` carries an outage out.
"""

from enum import StrEnum
from random import Random

from attrs import frozen


class Role(StrEnum):
    """Some machines. The *old* site is the one that fails, and the *new* site is promoted."""

    OLD_BROKERS = "old brokers"
    OLD_NAME_SERVER = "old name server"
    NEW_BROKERS = "new brokers"
    NEW_NAME_SERVER = "new name server"
    OPERATOR = "operator"
    CLIENTS = "clients"
    """All client machines except the next one. They always reach the new site."""
    LOCAL_CLIENT = "local client"


class Effect(StrEnum):
    """What happens to a machine, or to its link to another one."""

    KILL = "kill"
    POWER_CUT = "power cut"
    ERRORS = "errors"
    """The machine responds to the operator only with errors, as if its certificate had expired."""
    CUT = "cut"


class Sequel(StrEnum):
    """What happens after the promotion."""

    REJOIN = "rejoin"
    REBUILD = "rebuild"
    """The old site starts with empty disks and its original settings while the new one restarts."""
    RELAPSE = "relapse"
    """The new site dies while the old one rejoins, and the old one is promoted."""


@frozen
class Trouble:
    """An effect on the machines of a role, or on their links to those of `other`.

    Machines at the old site stay down until it returns. Those at the new site restart.
    """

    effect: Effect
    role: Role
    other: Role | None = None
    share: float = 1.0
    """The probability with which each machine or link is affected."""

    def __str__(self) -> str:
        links = f" from {self.other}" if self.other else ""
        return f"{self.effect} of {'all' if self.share == 1 else 'some'} {self.role}{links}"


@frozen
class Outage:
    """The troubles with which a disaster starts, and its further course."""

    troubles: tuple[Trouble, ...]
    sequel: Sequel = Sequel.REJOIN
    is_standby_new: bool = False
    """Whether the disaster strikes as soon as a newly added standby site is reported as ready."""
    lag_s: float = 0.0
    """How long before the machines the links fail, so that the new site falls behind."""
    is_long: bool = True
    """Whether the old site returns only after the checks that need time have passed."""

    def __str__(self) -> str:
        parts = ["new standby"] * self.is_standby_new + list(map(str, self.troubles))
        return ", ".join([*parts, f"lag {self.lag_s:.2f}", *["long"] * self.is_long, self.sequel])


_OLD_SITE = (Role.OLD_BROKERS, Role.OLD_NAME_SERVER)
_NEW_SITE = (Role.NEW_BROKERS, Role.NEW_NAME_SERVER)
_CRASHES = (Effect.KILL, Effect.POWER_CUT)

SITE_LINKS = tuple(Trouble(Effect.CUT, old, new) for old in _OLD_SITE for new in _NEW_SITE)
"""Cuts all links between the sites."""

_LINKS = (
    # Each row has the roles at both ends, and the probability that their links fail together.
    (_OLD_SITE, _NEW_SITE, 0.7),
    (_OLD_SITE, (Role.OPERATOR,), 0.4),
    (_OLD_SITE, (Role.CLIENTS, Role.LOCAL_CLIENT), 0.2),
    (_NEW_SITE, (Role.LOCAL_CLIENT,), 0.2),
    ((Role.OLD_BROKERS,), _OLD_SITE, 0.0),
)
IRREGULARITIES = (0.0, 0.2, 0.5)
"""The probabilities from which an outage chooses the one with which a trouble is partial."""


def draw_outage(random: Random) -> Outage:
    """Draw an outage. Some affect whole sites and links, and others any subset of them."""
    irregularity = random.choice(IRREGULARITIES)

    def share(is_affected: bool) -> float:
        return random.choice((0.0, 0.5, 1.0)) if random.random() < irregularity else is_affected

    troubles = []
    for roles, others, probability in _LINKS:
        is_cut = random.random() < probability
        troubles += [
            Trouble(Effect.CUT, role, other, share(is_cut)) for role in roles for other in others
        ]
    for role in _OLD_SITE:
        troubles.append(Trouble(random.choice(_CRASHES), role, share=share(random.random() < 0.4)))
        troubles.append(Trouble(Effect.ERRORS, role, share=share(random.random() < 0.1)))
    is_standby_new = random.random() < 0.2
    crashes = random.random() < (0.8 if is_standby_new else 0.1)
    troubles += [Trouble(random.choice(_CRASHES), role, share=share(crashes)) for role in _NEW_SITE]
    return Outage(
        tuple(trouble for trouble in troubles if trouble.share),
        random.choice((Sequel.REJOIN, *Sequel)),
        is_standby_new=is_standby_new,
        lag_s=0.0 if is_standby_new else random.uniform(0.0, random.choice((0.0, 3.0))),
        is_long=random.random() < 0.7,
    )


def _crash(effect: Effect, *roles: Role) -> tuple[Trouble, ...]:
    return tuple(Trouble(effect, role) for role in roles)


_UNREACHABLE = (*SITE_LINKS, *(Trouble(Effect.CUT, role, Role.OPERATOR) for role in _OLD_SITE))
_DEAD = _crash(Effect.POWER_CUT, *_OLD_SITE)

EXAMPLES = {
    "dead site": Outage((*SITE_LINKS, *_DEAD), lag_s=1.0),
    "isolated site": Outage(_UNREACHABLE),
    "cut link": Outage(SITE_LINKS),
    "surviving name server": Outage((*_UNREACHABLE, *_crash(Effect.KILL, Role.OLD_BROKERS))),
    "expired certificate": Outage((*SITE_LINKS, Trouble(Effect.ERRORS, Role.OLD_BROKERS))),
    "rebuilt site": Outage(_DEAD, Sequel.REBUILD),
    "relapse": Outage(_DEAD, Sequel.RELAPSE),
    "new standby": Outage(_crash(Effect.KILL, *_OLD_SITE, *_NEW_SITE), is_standby_new=True),
}
"""Typical outages for tests and planted bugs. `draw_outage` draws these among many others."""
