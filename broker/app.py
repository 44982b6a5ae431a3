"""Assembles one member of a broker group and its supervision tree.

Tasks start in dependency order, and a crash also restarts all tasks that started later. A failure
that threatens the broker's guarantees stops the process. Examples are a failed write, a corrupt
log, and a command that this release does not understand. Tasks marked * work only on the leader.

    broker
    ├─ ledger               runs the replicated log and applies it to the replicated state
    ├─ settings survey      * compares and records the settings in the members' files
    ├─ clock watch          compares the members' clocks and maintains the group time
    ├─ deduplication cache  * loads recent messages so that duplicates can be detected
    ├─ cold reads           performs reads that have to wait for the disk
    ├─ archive reads        performs reads that may have to wait for the bucket
    ├─ leadership           forwards writes to the leader
    ├─ deliveries           * moves delayed messages to their topics
    ├─ redelivery           * moves popped messages whose invisible time has expired
    ├─ stranded retries     * moves retries after a group has switched between push and pop
    ├─ future pops          * expires invisible times that were set by a wrong clock
    ├─ held leases          * renews the leases of consumers that are silent but connected
    ├─ abandoned locks      * releases the queue locks that their owners have given up
    ├─ clock                expires long polls and clients, flushes offsets and samples rates
    ├─ standby chunks       fetches the chunks that a standby member's log waits for
    ├─ standby objects      looks for the recorded objects at a standby member's endpoint
    ├─ standby lag          measures what a promotion of this member's site would lose
    ├─ group watch          finds out whether a process without a leader is still a member
    ├─ server               listens for clients once the log has been replayed
    ├─ registrar            registers this member with the name servers
    ├─ retention            * trims the log, archives what must stay, and enforces topics' rules
    ├─ archive repair       fetches missing chunks, and replaces damaged ones
    ├─ archive garbage      deletes the files and objects of chunks that are not recorded
    ├─ lite cleanup         * deletes expired lite topics and subscriptions
    ├─ key index            indexes the log in the background for lookups by key
    ├─ check back           * asks producers for the state of open transactions
    ├─ feature level        * raises the group's feature level once all members support it
    ├─ preferred leader     * transfers leadership to the preferred member
    ├─ subscription reports sends the leader the subscriptions that it has not recorded
    ├─ peer receiver        * records the other broker groups' topics and subscriptions
    ├─ peer reporter        * reports this group's topics and subscriptions to the others
    ├─ new group checks     * asks the other broker groups whether a consumer group is new
    ├─ adoption             * obtains users and consumer groups from the older broker groups
    ├─ client sharing       copies the other members' clients, if the group has a stable address
    ├─ lost pulls           restarts consumers that have reconnected to a stable address
    ├─ shared listeners     accepts connections at a stable address on this machine
    ├─ monitor              reports member, disk, certificate and stuck-consumer events
    └─ handover             transfers leadership before a graceful shutdown

The ledger is the only task that is never restarted, because the log cannot be applied to the same
state twice. If the ledger stops, the process exits.

See also: `context` for the shared components, `handlers` for the request handlers, `effects` for
the effects of applied entries, and `node` for running several members in one process.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Never

import structlog
import trio

from dledger_py.actors import Child, FailStop, Inbox, Strategy, Supervisor, fail_stop_in
from dledger_py.broker.admin.closing import ClosingHandler
from dledger_py.broker.admin.protection import MemberProtection
from dledger_py.broker.archive.channel import ARCHIVE_CHANNEL
from dledger_py.broker.archive.garbage import GarbageCollector
from dledger_py.broker.archive.membership import ArchiveGuard
from dledger_py.broker.archive.peer_server import PeerServer
from dledger_py.broker.archive.repair import Repair
from dledger_py.broker.archive.standby_chunks import StandbyChunks
from dledger_py.broker.archive.standby_objects import StandbyObjects
from dledger_py.broker.client_listener import ClientListener
from dledger_py.broker.clients.client_calls import ClientCalls
from dledger_py.broker.clients.new_group_checks import NewGroupChecks
from dledger_py.broker.clients.sharing import ClientSharing
from dledger_py.broker.clients.subscription_reports import SubscriptionReporter
from dledger_py.broker.clock.channel import CLOCK_CHANNEL, serve_clock
from dledger_py.broker.clock.monitor import ClockMonitor
from dledger_py.broker.components import Components
from dledger_py.broker.consume.abandoned_locks import AbandonedLocks
from dledger_py.broker.consume.stranded_retries import StrandedRetries
from dledger_py.broker.context import BrokerContext, open_context
from dledger_py.broker.effects import EffectPerformer
from dledger_py.broker.environment import Environment
from dledger_py.broker.handlers import request_handlers
from dledger_py.broker.heartbeats.handler import HeartbeatHandler
from dledger_py.broker.leadership.feature_levels import FeatureLevelUpgrader
from dledger_py.broker.leadership.handover import handover_child
from dledger_py.broker.leadership.move_guard import MoveGuard
from dledger_py.broker.leadership.preferred_leader import PreferredLeader
from dledger_py.broker.leadership.settings_survey import SettingsSurvey
from dledger_py.broker.leadership.standard_tables import create_standard_tables
from dledger_py.broker.monitoring.monitor import BrokerMonitor
from dledger_py.broker.peers.adoption import Adopter
from dledger_py.broker.peers.receiver import PeerReceiver
from dledger_py.broker.peers.reporter import PeerReporter
from dledger_py.broker.pop.future_pops import FuturePops
from dledger_py.broker.pop.lite_clients import LiteClients
from dledger_py.broker.pop.owners import PopOwners
from dledger_py.broker.pop.queues import PopQueues
from dledger_py.broker.pop.relayed_connections import RelayedConnections
from dledger_py.broker.retention.unread_losses import UnreadLosses
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.shared_listeners import SharedListeners, listeners_of
from dledger_py.broker.sites.lag import LagMeter
from dledger_py.broker.store.key_files import KEY_INDEX_DIRECTORY
from dledger_py.broker.store.key_index import KeyIndex
from dledger_py.broker.ticker import Ticker
from dledger_py.ledger.errors import Reopen
from dledger_py.ledger.ledger import Ledger
from dledger_py.ledger.machine import Applied, Committed, RoleView
from dledger_py.ledger.peers.credentials import PeerCredentials
from dledger_py.ledger.peers.peer_acceptor import PeerAcceptor
from dledger_py.storage import remove_all_summaries

log = structlog.get_logger()


class Broker:
    """One member of a broker group. Call `run` to start it."""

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
        """Assemble a member without starting it.

        `on_ready` is called when the member starts serving clients, at which point
        `context.server.addresses` is known. Members of several groups in one process share a
        `peer_acceptor` and its `peer_credentials`. Tests can pass a `context` that contains fakes.
        """
        self.context = context = context or open_context(
            config,
            environment or Environment(),
            perform=self._perform,
            on_deduplication_loaded=self._check_readiness,
            peer_acceptor=peer_acceptor,
        )
        components = components or Components()
        self._ledger_ran = False
        self._was_leading = False
        self._last_view: RoleView | None = None
        self.deliveries = components.deliveries(context)
        self.redelivery = components.redelivery(context)
        self.future_pops = FuturePops(context)
        self.standby_chunks = StandbyChunks(context)
        self.standby_objects = StandbyObjects(context)
        self.shared_listeners = SharedListeners(context)
        self.lag_meter = LagMeter(context, self.standby_objects)
        self.monitor = BrokerMonitor(
            context, self.deliveries, self.redelivery, self.lag_meter, peer_credentials
        )
        losses = UnreadLosses(context, self.monitor.events)
        self.retention = components.retention(context, self.deliveries, self.redelivery, losses)
        self.clock_monitor = ClockMonitor(context, self._check_readiness, self._clock_stepped)
        self.key_index = KeyIndex(context, context.config.data_dir / KEY_INDEX_DIRECTORY)
        self.check_back = components.check_back(context)
        self.settings_survey = SettingsSurvey(context)
        self.feature_levels = FeatureLevelUpgrader(context, self.settings_survey.run_soon)
        self.adopter = Adopter(context)
        self.preferred_leader = PreferredLeader(context, self.clock_monitor)
        self.move_guard = MoveGuard(context, ArchiveGuard(context), self.preferred_leader)
        self.pop_queues = PopQueues(context, components.pop_selection(context, self.redelivery))
        self.lite_clients = LiteClients(context.state, context.held_pops)
        self.lite_cleanup = components.lite_cleanup(context, losses.report)
        self.pop_owners = PopOwners(context)
        self.sharing = ClientSharing(context, ClientCalls(context))
        self.relayed = RelayedConnections(context, self.pop_owners)
        self.abandoned_locks = AbandonedLocks(context, self.sharing.calls)
        self.heartbeats = HeartbeatHandler(
            context, self.pop_owners, self.relayed, self.sharing, self.abandoned_locks
        )
        self.peer_reporter = PeerReporter(context)
        self.peer_receiver = PeerReceiver(context, self.peer_reporter)
        context.proposer.when_reported = self.peer_reporter.when_reported
        context.registrar.on_request = ClosingHandler(context).serve
        self.effects = EffectPerformer(
            context,
            self.deliveries,
            self.redelivery,
            self.lite_clients,
            self.monitor.events,
            self.peer_reporter,
        )
        context.serve(
            request_handlers(
                context,
                heartbeats=self.heartbeats,
                encoder=components.message_encoder(context),
                pop_owners=self.pop_owners,
                pop_queues=self.pop_queues,
                lite_clients=self.lite_clients,
                redelivery=self.redelivery,
                retention=self.retention,
                key_index=self.key_index,
                events=self.monitor.events,
                counter=self.monitor.counter,
                lag_meter=self.lag_meter,
                protection=MemberProtection(context, peer_credentials),
                peer_receiver=self.peer_receiver,
                adopter=self.adopter,
            )
        )
        self._client_listener = ClientListener(context, on_ready)
        self.archive_garbage = GarbageCollector(context)
        self._install_callbacks()
        self.supervisor = self._tree(standalone=peer_acceptor is None)
        context.tree = self.supervisor.tree

    def _install_callbacks(self) -> None:
        context = self.context
        context.settings.on_change(self._settings_changed)
        context.ledger.on_role_change(self._ledger_role_changed)
        context.ledger.on_members_change(self._members_changed)
        context.leadership.on_handover = self._leading_changed
        context.leadership.on_forwarding_ended = self._check_readiness
        context.registrar.reservation.on_change = self._reservation_changed
        context.watch.on_change = self._members_changed
        context.ledger.after_turn(context.flush)
        context.ledger.apply_in_groups(unless=self._is_state_awaited)
        context.ledger.serve_channel(CLOCK_CHANNEL, partial(serve_clock, context.clock))
        context.ledger.serve_channel(ARCHIVE_CHANNEL, PeerServer(context).serve)
        context.ledger.guard_membership(self.move_guard)
        context.ledger.guard_standby(self.standby_chunks)

    def _is_state_awaited(self) -> bool:
        return self.context.long_polls.busy or self.context.leadership.is_relaying

    def _tree(self, *, standalone: bool) -> Supervisor:
        context, config = self.context, self.context.config
        children: list[Child[Never]] = [
            Child("ledger", self._ledger),
            Child("settings survey", lambda: self.settings_survey),
            Child("clock watch", lambda: self.clock_monitor),
        ]
        if (loader := context.deduplication_loader) is not None:
            children.append(Child("deduplication cache", lambda: loader))
        children += [
            Child("cold reads", lambda: context.cold_reads),
            Child("archive reads", lambda: context.archive.cold_reads),
            Child("leadership", lambda: context.leadership),
            Child("deliveries", lambda: self.deliveries),
            Child("redelivery", lambda: self.redelivery),
            Child("stranded retries", lambda: StrandedRetries(context)),
            Child("future pops", lambda: self.future_pops),
            Child("held leases", lambda: self.pop_owners),
            Child("abandoned locks", lambda: self.abandoned_locks),
            Child("clock", lambda: Ticker(context, self.heartbeats)),
            Child("standby chunks", lambda: self.standby_chunks),
            Child("standby objects", lambda: self.standby_objects),
            Child("standby lag", lambda: self.lag_meter),
            Child("group watch", lambda: context.watch),
            Child("server", lambda: self._client_listener),
            Child("registrar", lambda: context.registrar),
            Child("retention", lambda: self.retention),
            Child("archive repair", lambda: Repair(context)),
            Child("archive garbage", lambda: self.archive_garbage),
            Child("lite cleanup", lambda: self.lite_cleanup),
            Child("key index", lambda: self.key_index),
            Child("check back", lambda: self.check_back),
            Child("feature level", lambda: self.feature_levels),
            Child("preferred leader", lambda: self.preferred_leader),
            Child("subscription reports", lambda: SubscriptionReporter(context)),
        ]
        if config.namesrv:
            children.append(Child("peer receiver", lambda: self.peer_receiver))
            children.append(Child("peer reporter", lambda: self.peer_reporter))
            children.append(Child("new group checks", lambda: NewGroupChecks(context)))
            children.append(Child("adoption", lambda: self.adopter))
        if config.stable_address:
            children.append(Child("client sharing", lambda: self.sharing))
            children.append(Child("lost pulls", lambda: context.lost_pulls))
        if listeners_of(context):
            children.append(Child("shared listeners", lambda: self.shared_listeners))
        children.append(Child("monitor", lambda: self.monitor))
        if standalone:  # `node` coordinates the handover if there are several members.
            children.append(handover_child((context,)))
        return Supervisor("broker", children, Strategy.REST_FOR_ONE)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the member until it is cancelled, which triggers a graceful shutdown.

        `task_status.started` is called once the member is serving clients. The method returns if
        the member is discarded, and the next `Broker` with these settings is a waiting process.

        **Raises** FailStop after a fatal error, and RestartsExhausted if a task keeps crashing.
        """
        with self._cleanup_on_exit(), self.context.restart_scope:
            await self.supervisor.serve(task_status=task_status)

    async def live(self, inbox: Inbox[Never]) -> None:
        """Run the member as an actor in a multi-member process, until its inbox is closed."""
        with self._cleanup_on_exit():
            await self.supervisor.run(inbox)

    @contextmanager
    def _cleanup_on_exit(self) -> Iterator[None]:
        """Close the consume queues and the chunks on exit.

        If a reader found corruption in the log, also delete the segment summaries. This forces the
        broker to check the whole log at the next startup.
        """
        context = self.context
        try:
            yield
        except BaseException as error:
            if isinstance(fail_stop_in(error), Reopen):
                remove_all_summaries(context.environment.files, str(context.config.data_dir))
            raise
        finally:
            context.queues.close()
            context.archive.open_chunks.close()

    def _ledger(self) -> Ledger:
        if self._ledger_ran:
            raise FailStop(
                "the ledger stopped unexpectedly; see earlier log messages for the cause"
            )
        self._ledger_ran = True
        return self.context.ledger

    # --- reacting to changes in the group --------------------------------------------------------

    def _perform(self, committed: Committed, applied: Applied) -> None:
        self.effects.perform(committed, applied)
        if committed.position >= self.retention.due_position:
            self.retention.check_soon()
        if committed.position >= self.context.disk.due_position:
            with suppress(OSError):  # The periodic check reports the error.
                self.context.disk.update_refusal()

    def _ledger_role_changed(self, view: RoleView) -> None:
        if self.context.deduplication_loader is not None:
            self.context.deduplication_loader.role_changed(view)
        self.context.archive.claims.role_changed(view)
        self.clock_monitor.role_changed()
        self._role_changed()

    def _members_changed(self) -> None:
        self.context.watch.members_changed()
        self.settings_survey.members_changed()
        self.lag_meter.members_changed()
        self.shared_listeners.members_changed()
        self.move_guard.members_changed()
        self.preferred_leader.group_changed()
        self.monitor.sites.check()
        self.standby_objects.members_changed()
        self._client_listener.check_admission()
        self.context.registrar.members_changed()

    def _reservation_changed(self) -> None:
        self._client_listener.check_admission()
        self.context.registrar.changed(())
        self._check_readiness()

    def _check_readiness(self) -> None:
        """Re-evaluate the role when a readiness condition in `BrokerContext.view` is met."""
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
        self.pop_owners.role_changed()

    def _role_changed(self) -> None:
        """Notify the components that depend on this member's role, if the role has changed."""
        context = self.context
        view = context.view()
        if view == self._last_view:
            return
        self._last_view = view
        log.info(
            "broker.role_changed",
            group=context.config.broker_name,
            role=view.role,
            term=view.term,
            leader=view.leader,
            ready=view.ready,
        )
        context.leadership.role_changed()
        self.monitor.role_changed(view)
        context.registrar.changed()
        self.feature_levels.role_changed()
        self.preferred_leader.group_changed()
        self._leading_changed()

    def _leading_changed(self) -> None:
        """Start or stop the leader's work when the role changes or a handover starts or ends."""
        context = self.context
        is_leader = context.leadership.leads
        if is_leader != self._was_leading:
            self._was_leading = is_leader
            context.long_polls.wake_all()  # Consumers may need to switch to another member.
            self.settings_survey.members_changed()
            self.pop_queues.selection.forget()
            context.new_subscriptions.forget()
            context.tags_in_force.role_changed()
            self.peer_reporter.restart()
            context.quotas.release_all()  # Later sends must not overtake the held ones.
            self._reschedule()
        if is_leader:
            if context.state.log_losses.is_gap_due:
                context.offset_commits.propose()  # Any command leaves the gap, even an empty one.
            create_standard_tables(context)
            self.heartbeats.role_changed()
            context.leadership.serve_waiting()

    def _settings_changed(self, config: BrokerConfig) -> None:
        self.retention.watch_size()
        if self.context.leadership.leads:
            # This creates the template for automatically created topics.
            create_standard_tables(self.context)
