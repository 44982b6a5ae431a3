"""Creates a member's chores and the tables that outlive them, and connects them to each other.

A chore is created by its factory here, and again after each crash. What a successor could not
derive, such as which connection owns which pops, is in a table that belongs to the member. A chore
that only works on such a table is a `FunctionTask`.

See also: `app` arranges the chores in the supervision tree.
"""

from collections.abc import Callable, Sequence
from functools import partial

from dledger_py.actors import Chore, ChoreTask, FunctionTask
from dledger_py.broker.archive.garbage import GarbageCollector
from dledger_py.broker.archive.repair import Repair
from dledger_py.broker.archive.standby_chunks import StandbyChunks
from dledger_py.broker.archive.standby_objects import StandbyObjects
from dledger_py.broker.clients.client_calls import ClientCalls
from dledger_py.broker.clients.new_group_checks import NewGroupChecks
from dledger_py.broker.clients.sharing import ClientSharing
from dledger_py.broker.clients.subscription_reports import SubscriptionReporter
from dledger_py.broker.clock.monitor import ClockMonitor
from dledger_py.broker.components import Components
from dledger_py.broker.consume.abandoned_locks import AbandonedLocks
from dledger_py.broker.consume.stranded_retries import StrandedRetries
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.heartbeats.handler import HeartbeatHandler
from dledger_py.broker.housekeeping import Housekeeping
from dledger_py.broker.jobs.replayed_retries import RetryCanceller
from dledger_py.broker.leadership.feature_levels import FeatureLevelUpgrader
from dledger_py.broker.leadership.preferred_leader import PreferredLeader
from dledger_py.broker.leadership.settings_survey import SettingsSurvey
from dledger_py.broker.monitoring.checks import EventChecks
from dledger_py.broker.monitoring.monitor import BrokerMonitor
from dledger_py.broker.peers.adoption import Adopter
from dledger_py.broker.peers.receiver import PeerReceiver
from dledger_py.broker.peers.reporter import PeerReporter
from dledger_py.broker.pop.future_pops import FuturePops
from dledger_py.broker.pop.held_leases import HeldLeases
from dledger_py.broker.pop.lite_clients import LiteClients
from dledger_py.broker.pop.owners import PopOwners
from dledger_py.broker.pop.queues import PopQueues
from dledger_py.broker.pop.relayed_connections import RelayedConnections
from dledger_py.broker.retention.unread_losses import UnreadLosses
from dledger_py.broker.shared_listeners import SharedListeners
from dledger_py.broker.sites.lag import LagMeter
from dledger_py.broker.store.key_files import KEY_INDEX_DIRECTORY
from dledger_py.broker.store.key_index import KeyIndex
from dledger_py.ledger.peers.credentials import PeerCredentials


class Parts:
    """The chores and tables of one member."""

    def __init__(
        self,
        context: BrokerContext,
        components: Components,
        peer_credentials: PeerCredentials | None,
    ) -> None:
        self._context = context
        self._make_group_parts()
        self._make_delivery_parts(components)
        self.monitor = BrokerMonitor(
            context,
            self.deliveries,
            self.redelivery,
            lambda: self.lag_meter.current.lag(),
            peer_credentials,
        )
        self.event_checks = Chore("event checks", partial(EventChecks, context, self.monitor))
        self.retry_canceller = Chore(
            "replayed retries", partial(RetryCanceller, self.monitor.counter)
        )
        self._make_storage_parts(components)
        self._make_peer_parts()
        self._make_client_parts()

    def _make_group_parts(self) -> None:
        context = self._context
        self.clock_monitor = self._duty("clock watch", partial(ClockMonitor, context))
        self.settings_survey = Chore("settings survey", partial(SettingsSurvey, context))
        self.feature_levels = self._duty("feature level", partial(FeatureLevelUpgrader, context))
        self.preferred_leader = Chore(
            "preferred leader", partial(PreferredLeader, context, self.clock_monitor)
        )
        self.standby_chunks = Chore("standby chunks", partial(StandbyChunks, context))
        self.standby_objects = Chore("standby objects", partial(StandbyObjects, context))
        self.lag_meter = Chore("standby lag", partial(LagMeter, context, self.standby_objects))

    def _make_delivery_parts(self, components: Components) -> None:
        context, duty = self._context, self._duty
        self.deliveries = duty("deliveries", partial(components.deliveries, context))
        self.redelivery = duty("redelivery", partial(components.redelivery, context))
        self.stranded_retries = duty("stranded retries", partial(StrandedRetries, context))
        self.future_pops = duty("future pops", partial(FuturePops, context))
        self.check_back = duty("check back", partial(components.check_back, context))
        self.pop_owners = PopOwners(context)
        self.held_leases = duty("held leases", partial(HeldLeases, context, self.pop_owners))
        self.pop_queues = PopQueues(context, components.pop_selection(context, self.redelivery))
        context.changes.leading.subscribe(self.pop_queues.selection.forget)
        self.lite_clients = LiteClients(context.state, context.held_pops)

    def _make_storage_parts(self, components: Components) -> None:
        context = self._context
        self.losses = losses = UnreadLosses(context, self.monitor.events)
        self.retention = self._duty("retention", partial(components.retention, context, losses))
        self.lite_cleanup = Chore(
            "lite cleanup", partial(components.lite_cleanup, context, losses.report)
        )
        self.archive_repair = Chore("archive repair", partial(Repair, context))
        self.archive_garbage = Chore("archive garbage", partial(GarbageCollector, context))
        directory = context.config.data_dir / KEY_INDEX_DIRECTORY
        self.key_index = Chore("key index", partial(KeyIndex, context, directory))

    def _make_peer_parts(self) -> None:
        context, duty = self._context, self._duty
        self.peer_reporter = duty("peer reporter", partial(PeerReporter, context))
        context.proposer.when_reported = self._when_reported
        context.proposer.report_again = self._report_again
        self.peer_receiver = PeerReceiver(context, self.peer_reporter)
        self.peer_reports = duty("peer receiver", partial(FunctionTask, self.peer_receiver.work))
        self.new_group_checks = duty("new group checks", partial(NewGroupChecks, context))
        self.adopter = duty("adoption", partial(Adopter, context))

    def _make_client_parts(self) -> None:
        context = self._context
        self.sharing = sharing = ClientSharing(context, ClientCalls(context))
        self.client_sharing = self._duty("client sharing", partial(FunctionTask, sharing.work))
        self.abandoned_locks = Chore(
            "abandoned locks", partial(AbandonedLocks, context, sharing.calls)
        )
        self.relayed = RelayedConnections(context, self.pop_owners)
        self.heartbeats = HeartbeatHandler(
            context, self.pop_owners, self.relayed, sharing, self.abandoned_locks
        )
        context.changes.took_over.subscribe(self.heartbeats.role_changed)
        self.housekeeping = self._duty(
            "housekeeping", partial(Housekeeping, context, self.heartbeats)
        )
        self.subscription_reports = Chore(
            "subscription reports", partial(SubscriptionReporter, context)
        )
        self.lost_pulls = Chore("lost pulls", partial(FunctionTask, context.lost_pulls.work))
        self.shared_listeners = self._duty("shared listeners", partial(SharedListeners, context))
        self.key_watch = Chore("key file", partial(FunctionTask, self._watch_key_file))

    def _when_reported(self, callback: Callable[[], None]) -> None:
        if not self.peer_reporter.call(lambda task: task.defer_until_reported(callback), False):
            callback()

    def _report_again(self, topics: Sequence[str]) -> None:
        self._context.changes.reports_due.publish(topics, None)

    async def _watch_key_file(self) -> None:
        if (key_file := self._context.key_file) is not None:
            await key_file.watch(self._context.environment.host)

    def _duty[TaskT: ChoreTask](self, name: str, make: Callable[[], TaskT]) -> Chore[TaskT]:
        """Create a chore that clients depend on, so that a leader must be able to do it."""
        chore = Chore(name, make)
        self._context.fitness.duties.append(chore)
        return chore
