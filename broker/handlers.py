"""Builds a member's request routes.

Each handler serves a set of related request codes. Requests with unsupported RocketMQ codes are
rejected with an explanation.
"""

from functools import partial

from dledger_py.access.task_requests import TaskTreeHandler
from dledger_py.broker.admin.blocked_groups import BlockedGroupHandler
from dledger_py.broker.admin.cleanup import CleanupHandler
from dledger_py.broker.admin.closing import ClosingHandler
from dledger_py.broker.admin.definitions import DefinitionHandler
from dledger_py.broker.admin.groups import GroupHandler
from dledger_py.broker.admin.job_actions import JobActionHandler
from dledger_py.broker.admin.key_files import BrokerKeyFileHandler
from dledger_py.broker.admin.lite_topics import LiteAdminHandler
from dledger_py.broker.admin.lookups import LookupHandler
from dledger_py.broker.admin.lost_chunks import LostChunkHandler
from dledger_py.broker.admin.members import MemberHandler
from dledger_py.broker.admin.message_states import MessageStateHandler
from dledger_py.broker.admin.operations import StatusHandler
from dledger_py.broker.admin.protection import MemberProtection
from dledger_py.broker.admin.queue_statistics import QueueStatisticsHandler
from dledger_py.broker.admin.quotas import QuotaHandler
from dledger_py.broker.admin.relays import RelayHandler
from dledger_py.broker.admin.replication import ReplicationStatusHandler
from dledger_py.broker.admin.reset_preview import ResetPreviewHandler
from dledger_py.broker.admin.resets import ResetHandler
from dledger_py.broker.admin.resizes import ResizeHandler
from dledger_py.broker.admin.runtime_table import RuntimeTable
from dledger_py.broker.admin.settings import SettingsHandler
from dledger_py.broker.admin.topics import TopicHandler
from dledger_py.broker.admin.unfinished_work import UnfinishedWorkHandler
from dledger_py.broker.admin.unsubscribing import UnsubscribeHandler
from dledger_py.broker.admin.unsupported import with_unsupported_routes
from dledger_py.broker.admin.users import UserHandler
from dledger_py.broker.admin.whole_group import with_group_wide_routes
from dledger_py.broker.clients.subscription_reports import SubscriptionReportHandler
from dledger_py.broker.consume.assignments import AssignmentHandler
from dledger_py.broker.consume.locks import LockHandler
from dledger_py.broker.consume.offsets import OffsetHandler
from dledger_py.broker.consume.pull_handler import PullHandler
from dledger_py.broker.consume.send_back import SendBackHandler
from dledger_py.broker.consume.topic_queues import TopicQueues
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.recall import RecallHandler
from dledger_py.broker.jobs.listing import JobListHandler
from dledger_py.broker.monitoring.task_tree import tree_with_process
from dledger_py.broker.parts import Parts
from dledger_py.broker.peers.catalogue import Catalogue
from dledger_py.broker.pop.acknowledgements import AckHandler
from dledger_py.broker.pop.lite_queues import LiteQueues
from dledger_py.broker.pop.lite_subscriptions import LiteSubscriptionHandler
from dledger_py.broker.pop.peek import PeekHandler
from dledger_py.broker.pop.pop_handler import PopHandler
from dledger_py.broker.produce.duplicate_lookup import DuplicateLookup
from dledger_py.broker.produce.fast_sends import FastSends
from dledger_py.broker.produce.idempotent_sends import IdempotentSends
from dledger_py.broker.produce.message_encoding import MessageEncoder
from dledger_py.broker.produce.replies import ReplyHandler
from dledger_py.broker.produce.send_handler import SendHandler
from dledger_py.broker.produce.topic_checks import TopicChecks
from dledger_py.broker.retention.preview import StorageHandler
from dledger_py.broker.sites.export import ExportHandler
from dledger_py.broker.sites.handler import SiteHandler
from dledger_py.broker.sites.resend import ResendHandler
from dledger_py.broker.store.key_search import KeySearch
from dledger_py.broker.transaction.end_handler import EndTransactionHandler
from dledger_py.broker.transaction.resume_handler import ResumeHandler
from dledger_py.remoting.router import Routes, routes


def request_handlers(
    broker: BrokerContext, parts: Parts, encoder: MessageEncoder, protection: MemberProtection
) -> Routes:
    """Create all handlers, and return their routes by request code."""
    heartbeats, pop_owners, pop_queues = parts.heartbeats, parts.pop_owners, parts.pop_queues
    redelivery, retention, lag_meter = parts.redelivery, parts.retention, parts.lag_meter
    lite_clients, counter = parts.lite_clients, parts.monitor.counter
    lookups = LookupHandler(broker, KeySearch(broker, parts.key_index))
    calls, relayed = parts.sharing.calls, parts.relayed
    topic_checks = TopicChecks(broker)
    lite_queues = LiteQueues(broker, pop_queues.selection, clients=lite_clients)
    cache = broker.deduplication_cache
    duplicates = DuplicateLookup(broker, cache) if cache is not None else None
    tasks = TaskTreeHandler(partial(tree_with_process, broker), broker.guard)
    all_routes = with_unsupported_routes(
        routes(
            (
                FastSends(broker, duplicates, encoder),
                SendHandler(broker, topic_checks, duplicates, encoder, IdempotentSends(broker)),
                SendBackHandler(broker, topic_checks),
                EndTransactionHandler(broker),
                ResumeHandler(broker),
                RecallHandler(broker),
                PullHandler(broker),
                OffsetHandler(broker),
                LockHandler(broker, parts.abandoned_locks),
                AssignmentHandler(broker, TopicQueues(broker)),
                PopHandler(broker, pop_queues, lite_queues, pop_owners, relayed),
                PeekHandler(broker, pop_queues, lite_queues),
                LiteSubscriptionHandler(broker, lite_clients),
                AckHandler(broker, pop_owners, relayed, redelivery),
                relayed,
                heartbeats,
                parts.sharing,
                SubscriptionReportHandler(broker),
                ReplyHandler(broker, calls),
                RelayHandler(broker, calls, lookups),
                lookups,
                TopicHandler(broker, parts.peer_receiver.missed_deletions),
                GroupHandler(broker),
                UnsubscribeHandler(broker),
                UserHandler(broker),
                BrokerKeyFileHandler(broker),
                QuotaHandler(broker),
                DefinitionHandler(broker, parts.adopter, Catalogue(broker)),
                StatusHandler(
                    broker, RuntimeTable(broker, redelivery, lag_meter, protection), tasks
                ),
                tasks,
                QueueStatisticsHandler(broker),
                LiteAdminHandler(broker),
                ClosingHandler(broker),
                BlockedGroupHandler(broker),
                MessageStateHandler(broker, counter),
                UnfinishedWorkHandler(broker, counter),
                ResizeHandler(broker, counter),
                JobListHandler(broker, counter),
                ResetHandler(broker, parts.retry_canceller),
                ResetPreviewHandler(broker, counter),
                JobActionHandler(broker),
                SettingsHandler(broker),
                MemberHandler(broker),
                SiteHandler(broker, lag_meter),
                ExportHandler(broker),
                ResendHandler(broker, topic_checks, encoder),
                ReplicationStatusHandler(broker),
                CleanupHandler(broker, retention),
                StorageHandler(broker, retention),
                LostChunkHandler(broker, parts.losses),
                parts.monitor.events,
                parts.peer_receiver,
            )
        )
    )
    return with_group_wide_routes(broker, all_routes)
