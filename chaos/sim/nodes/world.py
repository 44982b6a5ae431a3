"""A simulated cluster with a broker group, a name server and clients.

A run injects faults, heals the cluster, and waits for it to settle.

Invariants:
- A run is fully determined by its seed and its plan, in any process. `trace` is a checksum of all
  network traffic, log lines and responses, with their times.
- After `seconds`, all faults are healed. A send must succeed within `RECOVERY_TIMEOUT_S`, and all
  members must converge on the same log, state and consume queues.

See also: plan.py (which faults occur and when), nemesis.py (how they are injected), checks.py (the
invariants).
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from enum import Enum, auto
from typing import TypeVarTuple, Unpack

import trio
from attrs import define, evolve, field

from chaos.checkers import messages, sequences
from chaos.recorder import Recorder
from chaos.sim.nodes.archive_run import ArchiveRun
from chaos.sim.nodes.bucket import KEEP_UNUSED_S
from chaos.sim.nodes.checks import Checks
from chaos.sim.nodes.clients import Clients
from chaos.sim.nodes.event_log import EventLog, Violation
from chaos.sim.nodes.folder import DataDirectories
from chaos.sim.nodes.host import Machine
from chaos.sim.nodes.lite_checks import LiteChecks
from chaos.sim.nodes.members import (
    NAME_SERVER,
    Member,
    address_of,
    config_of,
    newest_leader,
    run_name_server,
)
from chaos.sim.nodes.network import Network, NetworkConditions
from chaos.sim.nodes.operator import Operator
from chaos.sim.nodes.pop_clients import PopClient
from chaos.sim.nodes.scheduling import Agenda, random_source
from chaos.sim.nodes.sequence_clients import SequenceClients
from chaos.sim.nodes.transaction_clients import TransactionClient
from chaos.verdict import Checker
from dledger_py.broker.settings.config import LedgerSettings
from dledger_py.ledger.fetch_client import RESPONSE_TIMEOUT_S
from dledger_py.ledger.machine import RoleView
from dledger_py.storage.archive_settings import ArchiveSettings

RECOVERY_TIMEOUT_S = 10.0
"""A healed cluster must respond to a send within this time."""

REJOIN_TIMEOUT_S = 20.0 + RESPONSE_TIMEOUT_S
"""A removed or wiped member must be a voter again within this time."""

CONVERGENCE_TIMEOUT_S = 10.0 + RESPONSE_TIMEOUT_S
"""Once clients stop writing, all members must catch up with the leader within this time.

The time includes one response timeout, because a member that is repairing its log may first contact
a peer that is powered off.
"""

DELIVERY_TIMEOUT_S = 90.0
"""Every acknowledged message must be delivered within this time. Clients refresh their routes every
30 s.
"""

SEQUENCES_TIMEOUT_S = 30.0
"""Once clients stop writing, every message group and lite topic must be consumed within this
time.
"""

RESTART_DELAY_S = 0.5
"""The restart delay for a member that exits after the cluster has been healed."""

COMPARE_INTERVAL_S = 1.0
"""The interval at which the members' states are compared."""

TRIMMED_SEGMENT_BYTES = 16 << 10
TRIMMED_LOG_BYTES = 32 << 10
"""The size limit of a trimmed log. It holds a few seconds of traffic, so unread messages are
lost.
"""

COMPLETENESS_CHECKERS = (messages.lost, messages.undelivered, messages.holes, messages.idle)
"""The checkers that do not apply to a trimmed log."""

Ts = TypeVarTuple("Ts")


class Workload(Enum):
    """What the clients do in addition to sending and pulling."""

    PLAIN = auto()
    POPS = auto()
    SEQUENCES = auto()
    """Clients use message groups and lite topics."""
    TRIMMED_SEQUENCES = auto()
    """The same, with a size limit on the log."""
    TRANSACTIONS = auto()
    ARCHIVE = auto()
    """Clients use retention rules and pending messages, with a size limit on the log."""
    BUCKET = auto()
    """The same, with the archive in a bucket."""

    @property
    def has_archive(self) -> bool:
        return self in (Workload.ARCHIVE, Workload.BUCKET)

    @property
    def has_sequences(self) -> bool:
        return self in (Workload.SEQUENCES, Workload.TRIMMED_SEQUENCES)


@define(eq=False)
class World:
    """The simulated cluster. It must be created and run inside `scheduling.run`."""

    agenda: Agenda
    seed: str
    names: tuple[str, ...]
    folders: DataDirectories
    nursery: trio.Nursery
    event_log: EventLog
    workload: Workload = Workload.PLAIN
    pop_clients: list[PopClient] = field(factory=list)
    transaction_client: TransactionClient | None = None
    archive: ArchiveRun | None = None
    members: dict[str, Member] = field(factory=dict)
    clients: list[Clients] = field(factory=list)
    checks: Checks = field(init=False)
    recorder: Recorder = field(factory=Recorder)
    faults: trio.Nursery = field(init=False)
    """The nursery in which faults run until the cluster is healed."""
    network: Network = field(init=False)
    namesrv_machine: Machine = field(init=False)
    starts: int = 0
    damaged: Member | None = None
    """The member whose disk may be corrupt or was wiped."""
    operator: Operator = field(init=False)
    _namesrv_enabled: trio.Event = field(factory=trio.Event)
    has_gaps: bool = False
    """Whether a loss has been reported, so that offsets need not be consecutive."""
    failure: Violation | None = None

    def __attrs_post_init__(self) -> None:
        rng = random_source(self.seed, "knobs")
        random.seed(f"{self.seed}/client jitter")
        conditions = NetworkConditions(
            delay_s=(0.0002, rng.choice((0.001, 0.003, 0.03))),
            buffer_bytes=rng.choice((4 << 10, 64 << 10, 1 << 20)),
            short_send=rng.choice((0.0, 0.02, 0.3)),
        )
        settings = LedgerSettings(
            peers={name: f"{address_of(name)}:10912" for name in self.names},
            tick_ms=rng.choice((50, 100)),
            heartbeat_ms=200,
            election_timeout_ms=rng.choice((600, 1000)),
            segment_size_bytes=rng.choice((16 << 10, 64 << 10, 1 << 20)),
            snapshot_every_bytes=rng.choice((20_000, 100_000, 1 << 30)),
        )
        if self._is_trimmed:
            settings = evolve(settings, segment_size_bytes=TRIMMED_SEGMENT_BYTES)
        self.checks = Checks(self.members)
        self.network = Network(self.agenda, random_source(self.seed, "network"), conditions)
        self.network.tap = self._guarded(self.checks.record_frame)
        for name in self.names:
            config = config_of(name, self.names, self.folders.root, settings)
            if self._is_trimmed:
                config = evolve(config, retention_bytes=TRIMMED_LOG_BYTES)
            machine = self._machine(name, address_of(name))
            self.members[name] = Member(machine, config, self.event_log, self._on_broker_created)
        self.operator = Operator(self.members, self.clients)
        self.namesrv_machine = self._machine("ns", NAME_SERVER[0])
        # An archive run has its own producers.
        pause_s = 1.0 if self.workload.has_archive else rng.choice((0.1, 0.4, 1.0))
        for number in range(2):
            self.clients.append(
                Clients(
                    self._machine(f"c{number}", f"10.0.2.{number + 1}"),
                    self.recorder,
                    self.event_log,
                    random_source(self.seed, f"client {number}"),
                    pause_s,
                    producers=1 if self.workload.has_archive else 2,
                )
            )
        if self.workload.has_archive:
            self.archive = ArchiveRun(self.members, self.clients[1], self.seed, self._fail)
            for member in self.members.values() if self.workload is Workload.BUCKET else ():
                member.bucket = self.archive.bucket.store
                archive_settings = ArchiveSettings(keep_unused_s=KEEP_UNUSED_S)
                member.config = evolve(member.config, archive=archive_settings)

    @property
    def _is_trimmed(self) -> bool:
        return self.workload is Workload.TRIMMED_SEQUENCES or self.workload.has_archive

    def _machine(self, name: str, address: str) -> Machine:
        return Machine(name, address, self.network, self.seed)

    # ---- the run

    async def run(self, inject_faults: Callable[[World], Awaitable[None]], seconds: float) -> None:
        """Run the simulation, and raise Violation if an invariant is violated."""
        lite_checks = LiteChecks(self.recorder, self._fail)
        with (
            lite_checks.watched() if self.workload.has_sequences else nullcontext(),
            self.archive.watched() if self.archive is not None else nullcontext(),
        ):
            await self._start_processes(lite_checks)
            with trio.move_on_at(seconds):
                async with trio.open_nursery() as self.faults:
                    await inject_faults(self)
                    await trio.sleep_forever()
            self._check_history(sequences.SAFETY_CHECKERS)
            try:
                await self._settle()
            except Violation as violation:
                self._fail(violation)
                raise
        skipped = [*(COMPLETENESS_CHECKERS if self._is_trimmed else ())]
        skipped += [messages.holes] if self.has_gaps else []
        self._check_history([checker for checker in messages.CHECKERS if checker not in skipped])
        self._check_history(sequences.SAFETY_CHECKERS)

    async def _start_processes(self, lite_checks: LiteChecks) -> None:
        self.start_namesrv()
        self.nursery.start_soon(self._keep_name_server_running)
        for member in self.members.values():
            self.start(member)
        for clients in self.clients:
            await self.nursery.start(clients.run)
        if self.workload.has_sequences:
            rng = random_source(self.seed, "sequences")
            self.nursery.start_soon(SequenceClients(self.clients, self.names, rng, lite_checks).run)
        for clients, ordered in zip(
            self.clients, (False, True) if self.workload is Workload.POPS else (), strict=False
        ):
            rng = random_source(self.seed, f"pops {ordered}")
            self.pop_clients.append(PopClient(clients, self.names, rng, ordered, self._fail))
            self.nursery.start_soon(self.pop_clients[-1].run)
        if self.workload is Workload.TRANSACTIONS:
            rng = random_source(self.seed, "transactions")
            self.transaction_client = TransactionClient(self.clients[0], self.names, rng)
            self.nursery.start_soon(self.transaction_client.run)
        if self.archive is not None:
            self.nursery.start_soon(self.archive.clients.run)
        self.nursery.start_soon(self._compare_states_periodically)
        self.nursery.start_soon(self.operator.run)

    async def _settle(self) -> None:
        self.event_log.add("-", "healed")
        await self.heal()
        await self._within(RECOVERY_TIMEOUT_S, "acknowledged send", self._new_send_condition())
        if self.archive is not None:
            await self.archive.wait_exercised()
        for clients in self.clients:
            clients.stopped = True
        await self._within(RECOVERY_TIMEOUT_S, "response to all sends", self._all_sends_completed)
        await self._within(REJOIN_TIMEOUT_S, "complete broker group", self.operator.has_all_voters)
        await self._wait_for_sequences()
        if self.archive is not None:
            await self._within(CONVERGENCE_TIMEOUT_S, "agreement", self._has_converged)
            await self.archive.check(self.checks.committed)
        await self._within(CONVERGENCE_TIMEOUT_S, "agreement", self._has_converged)
        for member in self.members.values():
            self.checks.compare_state(member)
        self.checks.compare_queues(list(self.members.values()))
        recorder = self.recorder
        if not self._is_trimmed:
            await self._within(
                DELIVERY_TIMEOUT_S, "delivery", lambda: recorder.acknowledged <= recorder.received
            )
        with trio.move_on_after(DELIVERY_TIMEOUT_S) as timeout:
            await self.clients[0].inspect()
            if self.transaction_client is not None:
                await self.transaction_client.check()
        if timeout.cancelled_caught:
            raise Violation(
                f"W9: the queues could not be read within {DELIVERY_TIMEOUT_S:g} s of healing"
            )
        self._raise_failure()

    async def _wait_for_sequences(self) -> None:
        """Wait until the consumers of message groups and lite topics have finished."""
        with trio.move_on_after(SEQUENCES_TIMEOUT_S):
            while sequences.sequences_lost(self.recorder.history()):  # noqa: ASYNC110 - a condition on the whole history
                await trio.sleep(COMPARE_INTERVAL_S)
        self._check_history([*sequences.SAFETY_CHECKERS, sequences.sequences_lost])

    def _check_history(self, checkers: Sequence[Checker]) -> None:
        history = self.recorder.history()
        for checker in checkers:
            for finding in checker(history):
                raise Violation(f"{checker.__name__}: {finding}")

    async def heal(self) -> None:
        """Repair all faults except damaged disks."""
        self.network.clear()
        if self.archive is not None:
            self.archive.bucket.heal()
        self.start_namesrv()
        for member in self.members.values():
            machine = member.machine
            machine.disk.heal()
            machine.disk_delay_s = 0.001
            if member.process is not None and member.process.tasks.paused:
                member.process.tasks.resume()
        for member in self.members.values():
            self.nursery.start_soon(self._keep_running, member)

    async def close(self) -> None:
        """Kill all processes."""
        for member in self.members.values():
            if member.process is not None:
                member.process.die()
        if self.namesrv_machine.process is not None:
            self.namesrv_machine.process.die()
        for clients in self.clients:
            clients.die()
        self.nursery.cancel_scope.cancel()

    async def _within(
        self, limit_s: float, description: str, condition: Callable[[], bool]
    ) -> None:
        start_s = trio.current_time()
        while not condition():
            self._raise_failure()
            if trio.current_time() - start_s > limit_s:
                raise Violation(
                    f"W9: no {description} within {limit_s:g} s of healing: "
                    f"{self._describe_members()}"
                )
            await trio.sleep(0.05)

    def _new_send_condition(self) -> Callable[[], bool]:
        before = [clients.acknowledged for clients in self.clients]
        return lambda: all(
            clients.acknowledged > count
            for clients, count in zip(self.clients, before, strict=True)
        )

    def _all_sends_completed(self) -> bool:
        return not any(clients.sending for clients in self.clients)

    def _has_converged(self) -> bool:
        ledgers = [
            member.broker.context.ledger for member in self.members.values() if member.broker
        ]
        statistics = [ledger.statistics() for ledger in ledgers]
        indices = [
            status and (status.applied_index, status.raft.last_index) for status in statistics
        ]
        return all(pair and pair == indices[0] and pair[0] == pair[1] for pair in indices)

    def _describe_members(self) -> str:
        parts = []
        for member in self.members.values():
            broker = member.broker
            member_status = (
                broker.context.ledger.statistics() if broker is not None and member.alive else None
            )
            if member_status is None:
                parts.append(f"{member.name} is down")
            else:
                parts.append(
                    f"{member.name} {member_status.view.role}@{member_status.view.term}"
                    f" applied {member_status.applied_index} of {member_status.raft.last_index}"
                )
        return ", ".join(parts)

    # ---- members

    async def restart(self, member: Member) -> None:
        """Start a member that is not running, after waiting for its previous process to exit."""
        if not member.alive:
            await member.ended.wait()
            self.start(member)

    async def _keep_running(self, member: Member) -> None:
        """Restart the member whenever it exits, as a service manager would.

        This also applies to a member that is already shutting down.
        """
        while True:
            await self.restart(member)
            await member.ended.wait()
            await trio.sleep(RESTART_DELAY_S)

    def start(self, member: Member) -> None:
        """Start a member unless it is running."""
        if member.ended.is_set():
            member.ended = trio.Event()
            self.starts += 1
            self.nursery.start_soon(self._run_member, member)

    async def _run_member(self, member: Member) -> None:
        try:
            await member.run_process()
        except Violation as violation:
            self._fail(violation)

    def empty(self, member: Member) -> None:
        """Delete all data of a member that is not running."""
        folder = member.config.data_dir
        member.machine.disk.empty(str(folder))
        self.folders.empty(folder)
        self.checks.emptied(member.name)
        if self.archive is not None:
            self.archive.checks.damaged.add(member.name)

    def leader(self) -> Member | None:
        return newest_leader(self.members)

    def _on_broker_created(self, member: Member) -> None:
        broker = member.broker
        assert broker is not None
        process = member.process
        self.checks.started(member)
        assert process is not None
        rng = process.random
        process.on_power_lost = lambda: self.folders.crash(broker.context.config.data_dir, rng)

        def check_applied() -> None:
            if process is member.process and member.alive:
                self._guarded(self.checks.check_applied)(member)
                if self.archive is not None:
                    self._guarded(self.archive.checks.check_applied)(member)

        def role_changed(view: RoleView) -> None:
            if process is member.process and member.alive:
                self._guarded(self.checks.role_changed)(member, view)

        broker.context.ledger.after_turn(check_applied)
        broker.context.ledger.on_role_change(role_changed)

    async def _keep_name_server_running(self) -> None:
        while True:
            await self._namesrv_enabled.wait()
            await self._run_name_server()

    async def _run_name_server(self) -> None:
        try:
            await run_name_server(self.namesrv_machine, self.event_log, self.folders.root)
        except Violation as violation:
            self._fail(violation)

    def start_namesrv(self) -> None:
        self._namesrv_enabled.set()

    def kill_namesrv(self) -> None:
        # If the event is not set, the name server is already down and a task awaits the event.
        if self._namesrv_enabled.is_set():
            self._namesrv_enabled = trio.Event()
        if self.namesrv_machine.process is not None:
            self.namesrv_machine.process.die()

    # ---- checks

    async def _compare_states_periodically(self) -> None:
        while True:
            await trio.sleep(COMPARE_INTERVAL_S)
            for member in self.members.values():
                self._guarded(self.checks.compare_state)(member)

    def _guarded(self, check: Callable[[Unpack[Ts]], None]) -> Callable[[Unpack[Ts]], None]:
        """Wrap a check that runs inside a member, so that the member cannot swallow a violation."""

        def run(*args: *Ts) -> None:
            try:
                check(*args)
            except Violation as violation:
                self._fail(violation)

        return run

    def _fail(self, violation: Violation) -> None:
        if self.failure is None:
            self.failure = violation
            self.event_log.add("-", str(violation))
            self.event_log.has_failed = True
            self.nursery.cancel_scope.cancel()

    def _raise_failure(self) -> None:
        if self.failure is not None:
            raise self.failure
