"""One member of a broker group: its supervision tree.

In the order of dependency: a crash restarts what was started after it. What endangers a promise (a
failed write, a damaged log, a command that this release does not understand) ends the process.

    broker
    ├─ ledger               the replicated log; applies it to the replicated state before it is used
    ├─ clock watch          compares the members' clocks, and keeps the group time
    ├─ deduplication cache  loads the newest messages, to detect duplicates, if it leads
    ├─ cold reads           reads that wait for the disk
    ├─ leadership           forwards writes to the leader
    ├─ deliveries           moves delayed messages to their topics, if this member leads
    ├─ redelivery           moves popped messages whose invisible time is over, if it leads
    ├─ future pops          ends invisible times that a wrong clock has computed, if it leads
    ├─ clock                deadlines of held pulls, silent clients, gathered offsets, rates
    ├─ server               the listeners, once the log is replayed
    ├─ registrar            registers this member with the name servers
    ├─ retention            trims the oldest messages, if this member leads
    ├─ key index            reads the log in the background, to find messages by key
    ├─ check back           asks producers what became of their transactions, if it leads
    ├─ feature level        raises the group's feature level once all members know it, if it leads
    ├─ preferred leader     hands leadership to the preferred member, if that is another one
    ├─ client sharing       copies the other members' clients, if the group has a stable address
    ├─ lost pulls           restarts consumers that have reconnected to a stable address
    ├─ shared listeners     accepts connections at a stable address on this machine, if it leads
    ├─ monitor              looks for events: members, disk, certificates, stuck consumers
    └─ handover             hands leadership over before a planned stop

Only the ledger is never restarted: its state has applied the log and cannot do so again. If it
ends, the process ends.

See also: what all of them share (`context`), what answers requests (`handlers`), what follows from
applied entries (`effects`), several members in one process (`node`).
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Never

import structlog
import trio

from dledger_py.actors import (
    Child,
    FailStop,
    Inbox,
    Strategy,
    Supervisor,
    TreeNode,
    fail_stop_in,
)
from dledger_py.broker.client_listener import ClientListener
from dledger_py.broker.clients.client_calls import ClientCalls
from dledger_py.broker.clients.sharing import ClientSharing
from dledger_py.broker.clock.channel import CLOCK_CHANNEL, serve_clock
from dledger_py.broker.clock.monitor import ClockMonitor
from dledger_py.broker.components import Components
from dledger_py.broker.context import BrokerContext, open_context
from dledger_py.broker.effects import EffectPerformer
from dledger_py.broker.environment import Environment
from dledger_py.broker.handlers import request_handlers
from dledger_py.broker.heartbeats.handler import HeartbeatHandler
from dledger_py.broker.leadership.feature_levels import FeatureLevelUpgrader
from dledger_py.broker.leadership.handover import handover_child
from dledger_py.broker.leadership.preferred_leader import PreferredLeader
from dledger_py.broker.leadership.standard_tables import create_standard_tables
from dledger_py.broker.monitoring.monitor import BrokerMonitor
from dledger_py.broker.pop.future_pops import FuturePops
from dledger_py.broker.pop.owners import PopOwners
from dledger_py.broker.pop.queues import PopQueues
from dledger_py.broker.retention.unread_losses import UnreadLosses
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.shared_listeners import SharedListeners, listeners_of
from dledger_py.broker.store.key_index import KeyIndex
from dledger_py.broker.ticker import Ticker
from dledger_py.ledger.credentials import PeerCredentials
from dledger_py.ledger.errors import Reopen
from dledger_py.ledger.ledger import Ledger
from dledger_py.ledger.machine import Applied, Committed, RoleView
from dledger_py.ledger.peer_acceptor import PeerAcceptor
from dledger_py.storage import forget_summaries

log = structlog.get_logger()


class Broker:
    """One member; `run` runs it."""

    def __init__(
        self,
        config: BrokerConfig,
        *,
        on_ready: Callable[[], None] | None = None,
        environment: Environment | None = None,
        peer_acceptor: PeerAcceptor | None = None,
        peer_credentials: PeerCredentials | None = None,
        context: BrokerContext | None = None,
        components: Components | None = None,
    ) -> None:
        """`on_ready` is called when the member answers clients; `context.server.addresses` are
        known then. Members of several groups in one process share a `peer_acceptor`, and its
        `peer_credentials`. Tests pass a `context` with fakes in it."""
        self.context = context = context or open_context(
            config,
            environment or Environment(),
            perform=self._perform,
            on_deduplication_loaded=self._may_be_ready,
            peer_acceptor=peer_acceptor,
        )
        components = components or Components()
        self._ledger_ran = False
        self._led = False
        self._told: RoleView | None = None
        self.deliveries = components.deliveries(context)
        self.redelivery = components.redelivery(context)
        self.future_pops = FuturePops(context)
        self.monitor = BrokerMonitor(context, self.deliveries, self.redelivery, peer_credentials)
        losses = UnreadLosses(context, self.monitor.events)
        self.retention = components.retention(context, self.deliveries, self.redelivery, losses)
        self.clock_watch = ClockMonitor(context, self._may_be_ready, self._clock_stepped)
        self.key_index = KeyIndex(context, context.config.data_dir / "keyindex")
        self.check_back = components.check_back(context)
        self.feature_levels = FeatureLevelUpgrader(context)
        self.preferred_leader = PreferredLeader(context, self.clock_watch)
        self.pop_queues = PopQueues(context, components.pop_selection(context))
        self.pop_owners = PopOwners(context)
        self.sharing = ClientSharing(context, ClientCalls(context))
        self.heartbeats = HeartbeatHandler(context, self.pop_owners, self.sharing)
        self.effects = EffectPerformer(context, self.deliveries, self.redelivery)
        context.serve(
            request_handlers(
                context,
                heartbeats=self.heartbeats,
                encoder=components.message_encoder(context),
                pop_owners=self.pop_owners,
                pop_queues=self.pop_queues,
                redelivery=self.redelivery,
                retention=self.retention,
                key_index=self.key_index,
                events=self.monitor.events,
            )
        )
        self._listening = ClientListener(context, on_ready or _nothing)
        context.settings.on_change(self._settings_changed)
        context.ledger.on_role_change(self._ledger_role_changed)
        context.leadership.on_handover = self._leading_changed
        context.ledger.after_turn(context.flush)
        context.ledger.serve_channel(CLOCK_CHANNEL, partial(serve_clock, context.clock))
        self.supervisor = self._tree(alone=peer_acceptor is None)

    def _tree(self, *, alone: bool) -> Supervisor:
        context, config = self.context, self.context.config
        children: list[Child[Never]] = [
            Child("ledger", self._ledger),
            Child("clock watch", lambda: self.clock_watch),
        ]
        if (loader := context.deduplication_loader) is not None:
            children.append(Child("deduplication cache", lambda: loader))
        children += [
            Child("cold reads", lambda: context.cold_reads),
            Child("leadership", lambda: context.leadership),
            Child("deliveries", lambda: self.deliveries),
            Child("redelivery", lambda: self.redelivery),
            Child("future pops", lambda: self.future_pops),
            Child("clock", lambda: Ticker(context, self.heartbeats)),
            Child("server", lambda: self._listening),
            Child("registrar", lambda: context.registrar),
            Child("retention", lambda: self.retention),
            Child("key index", lambda: self.key_index),
            Child("check back", lambda: self.check_back),
            Child("feature level", lambda: self.feature_levels),
        ]
        if config.preferred_leader not in ("", config.node):
            children.append(Child("preferred leader", lambda: self.preferred_leader))
        if config.stable_address:
            children.append(Child("client sharing", lambda: self.sharing))
            children.append(Child("lost pulls", lambda: context.lost_pulls))
        if listeners_of(context):
            children.append(Child("shared listeners", lambda: SharedListeners(context)))
        children.append(Child("monitor", lambda: self.monitor))
        if alone:  # several members of a process hand over together (`node`)
            children.append(handover_child((context,)))
        return Supervisor("broker", children, Strategy.REST_FOR_ONE)

    def tree(self) -> TreeNode:
        """The supervision tree as it is now."""
        return self.supervisor.tree()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled, which is a planned stop. `task_status` is started once this member
        answers clients.

        Raises: FailStop, RestartsExhausted.
        """
        with self._ending():
            await self.supervisor.serve(task_status=task_status)

    async def live(self, inbox: Inbox[Never]) -> None:
        """The same, as an actor of a process that has several members: until its inbox is
        closed."""
        with self._ending():
            await self.supervisor.run(inbox)

    @contextmanager
    def _ending(self) -> Iterator[None]:
        """If a reader found corruption in the log, delete the segment summaries, so that the next
        start checks all of it."""
        context = self.context
        try:
            yield
        except BaseException as error:
            if isinstance(fail_stop_in(error), Reopen):
                forget_summaries(context.environment.files, str(context.config.data_dir))
            raise
        finally:
            context.queues.close()

    def _ledger(self) -> Ledger:
        if self._ledger_ran:
            raise FailStop("the ledger ended by itself; the log above this line says why")
        self._ledger_ran = True
        return self.context.ledger

    # --- what changes in the group ---------------------------------------------------------------

    def _perform(self, committed: Committed, applied: Applied) -> None:
        self.effects.perform(committed, applied)

    def _ledger_role_changed(self, view: RoleView) -> None:
        if self.context.deduplication_loader is not None:
            self.context.deduplication_loader.role_changed(view)
        self.clock_watch.role_changed()
        self._role_changed()

    def _may_be_ready(self) -> None:
        """Something that a new leader waits for has happened (`BrokerContext.view`)."""
        self._role_changed()
        self.context.flush()

    def _clock_stepped(self, step_ms: int) -> None:
        self.monitor.clock_events.stepped(step_ms)
        self.check_back.clock_stepped()
        self._reschedule()

    def _reschedule(self) -> None:
        self.context.held_pops.polls.wake_all()
        self.deliveries.role_changed()
        self.redelivery.role_changed()
        self.future_pops.role_changed()

    def _role_changed(self) -> None:
        """Tell the parts that depend on this member's role, if it is another one."""
        context = self.context
        view = context.view()
        if view == self._told:
            return
        self._told = view
        log.info(
            "broker.role_changed",
            group=context.config.broker_name,
            role=view.role,
            term=view.term,
            leader=view.leader,
            ready=view.ready,
        )
        context.leadership.role_changed()
        self.monitor.group_events.role_changed(view)
        context.registrar.changed()
        self.feature_levels.role_changed()
        self.preferred_leader.role_changed()
        self._leading_changed()

    def _leading_changed(self) -> None:
        """Start or stop the work of a leader, also around a handover."""
        context = self.context
        leads = context.leadership.leads
        if leads != self._led:
            self._led = leads
            context.long_polls.wake_all()  # their clients may have to ask another member now
            self.pop_queues.selection.forget()
            self._reschedule()
        if leads:
            create_standard_tables(context)
            self.heartbeats.role_changed()
            context.leadership.serve_waiting()

    def _settings_changed(self, config: BrokerConfig) -> None:
        if self.context.leadership.leads:
            create_standard_tables(self.context)  # the template of topics that are created on use


def _nothing() -> None:
    """No caller waits to hear that the member is ready."""
