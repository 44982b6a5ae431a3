"""Starts and stops the members of a simulated broker group."""

from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

import trio
from attrs import define, field

from chaos.sim.nodes.event_log import EventLog, Violation
from chaos.sim.nodes.host import Machine, Process, client_environment
from chaos.sim.nodes.scheduling import TASKS
from chaos.sim.nodes.task_crashes import is_injected
from dledger_py.actors import fail_stop_in
from dledger_py.archive.object_store import ObjectStore
from dledger_py.broker.app import Broker
from dledger_py.broker.environment import Environment
from dledger_py.broker.settings.config import BrokerConfig, LedgerSettings
from dledger_py.ledger.errors import Reopen
from dledger_py.ledger.ledger import Ledger
from dledger_py.terms import MAIN_SITE

DISK_FLOOR_BYTES = 1 << 20

CLIENT_PORT = 10911
PEER_PORT = 10912
STANDBY_SITE = "west"
STANDBY_NAMES = ("n5", "n6", "n7")
FIRST_GROUP = "broker-a"


def set_event() -> trio.Event:
    event = trio.Event()
    event.set()
    return event


@define(eq=False)
class Member:
    """One member across all its restarts."""

    machine: Machine
    config: BrokerConfig
    event_log: EventLog
    on_broker_created: Callable[[Member], None]
    """Called after each broker is created and before it starts."""
    process: Process | None = None
    broker: Broker | None = None
    ended: trio.Event = field(factory=set_event)
    """An event that is set once the member's process has exited completely."""
    fail_stops: int = 0
    on_fail_stop: list[Callable[[], None]] = field(factory=list)
    """Called when the member has stopped itself."""
    must_reopen: bool = False
    """Whether the last broker ended in a way after which a real process starts a new one."""
    bucket: ObjectStore | None = None

    @property
    def name(self) -> str:
        return self.machine.name

    @property
    def alive(self) -> bool:
        return self.process is not None and self.process.alive

    @property
    def site(self) -> str:
        return STANDBY_SITE if self.name in STANDBY_NAMES else MAIN_SITE

    @property
    def ledger(self) -> Ledger | None:
        """The ledger, if the member is running and has opened it."""
        ledger = self.broker.context.ledger if self.alive and self.broker else None
        return ledger if ledger is not None and ledger._parts is not None else None

    @property
    def leads(self) -> bool:
        return self.alive and self.broker is not None and self.broker.context.leadership.leads

    async def run_process(self) -> None:
        """Run one process until it exits for any reason."""
        self.process = process = self.machine.boot()
        self.must_reopen = False
        process.on_power_cut = Process.lose_power
        TASKS.set(process.tasks)
        # The log creates this directory only on the simulated disk.
        self.config.data_dir.mkdir(parents=True, exist_ok=True)
        environment = Environment(
            host=process,
            files=process.files,
            client=client_environment(process),
            bucket=self.bucket,
        )
        try:
            with process.scope:
                self.broker = Broker(self.config, environment=environment)
                self.on_broker_created(self)
                await self.broker.run()
        except BaseException as error:
            if only_cancelled(error):  # The simulation is shutting down.
                raise
            self._check_exit(process, error)
        finally:
            process.die()
            self.ended.set()

    def _check_exit(self, process: Process, error: BaseException) -> None:
        """Check that a process exited only because it was killed or crashed, or by FailStop."""
        if not process.alive:
            return
        stop = fail_stop_in(error)
        if stop is None and is_injected(error):
            self.must_reopen = True
            self.event_log.add(self.name, f"is replaced: {error}")
            return
        if stop is None:
            raise Violation(f"{self.name} crashed: {error!r}") from error
        self.fail_stops += 1
        self.must_reopen = isinstance(stop, Reopen)
        self.event_log.add(self.name, f"stopped itself: {stop}")
        for callback in self.on_fail_stop:
            callback()


def config_of(
    name: str, names: tuple[str, ...], folder: Path, settings: LedgerSettings
) -> BrokerConfig:
    members = {node: f"{address_of(node)}:{CLIENT_PORT}" for node in names}
    return BrokerConfig(
        node=name,
        listen=members[name],
        members=members,
        data_dir=folder / name,
        vip=False,
        ledger=settings,
        disk_floor_bytes=DISK_FLOOR_BYTES,
    )


def peer_address_of(name: str) -> str:
    """Return the address on which a member listens for its peers."""
    return f"{address_of(name)}:{PEER_PORT}"


def address_of(name: str) -> str:
    """Return a member's IP address: 10.0.0.1 for n0, and so on."""
    return f"10.0.0.{int(name[1:]) + 1}"


def only_cancelled(error: BaseException) -> bool:
    """Check whether the error consists only of cancellations."""
    if isinstance(error, BaseExceptionGroup):
        return error.split(trio.Cancelled)[1] is None
    return isinstance(error, trio.Cancelled)


def newest_leader(members: Mapping[str, Member]) -> Member | None:
    """Return the leader with the highest term, or None if there is no leader."""
    leaders = {
        member.broker.context.ledger.view.term: member
        for member in members.values()
        if member.broker is not None and member.leads
    }
    return leaders[max(leaders)] if leaders else None


def describe(members: Iterable[Member]) -> str:
    """Describe the roles and logs of members for a failure report."""
    parts = []
    for member in members:
        broker = member.broker
        status = broker.context.ledger.statistics() if broker is not None and member.alive else None
        if status is None:
            parts.append(f"{member.name} is down")
        else:
            parts.append(
                f"{member.name} {status.view.role}@{status.view.term}"
                f" applied {status.applied_index} of {status.raft.last_index}"
            )
    return ", ".join(parts)
