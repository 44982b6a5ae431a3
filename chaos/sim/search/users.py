"""The users of a story that enforces access control, and the secrets that its programs hold."""

from attrs import define, field

from chaos.sim.nodes.host import Machine
from dledger_py.client.credentials import Credentials

PRODUCER, CONSUMER = "shop", "jobs"
"""The users of all producers and of all consumers."""
NEIGHBOUR = "neighbour"
"""A user who has no right to any of the story's topics and consumer groups."""


@define(eq=False)
class Users:
    secrets: dict[str, str] = field(factory=dict)
    """The secret with which a new process of each user is deployed."""
    dropped: list[Credentials] = field(factory=list)
    """The old secrets whose rotation has been finished."""
    _deployed: dict[Machine, Credentials] = field(factory=dict)

    def deploy(self, user: str, machine: Machine) -> Credentials | None:
        """Return the credentials for a program, or None if the story has no users."""
        if user not in self.secrets:
            return None
        self._deployed[machine] = Credentials(user, self.secrets[user])
        return self._deployed[machine]

    def held_by(self, machine: Machine) -> Credentials | None:
        """Return the credentials with which a machine's program was deployed."""
        return self._deployed.get(machine)

    def is_in_use(self, credentials: Credentials) -> bool:
        """Check whether a running program signs with these credentials."""
        return any(
            held == credentials and machine.process is not None and machine.process.alive
            for machine, held in self._deployed.items()
        )
