"""What answers a member's requests: one handler for each group of related codes, and a refusal for
the codes of RocketMQ that this broker does not serve.
"""

from dledger_py.broker.admin.cleanup import Cleaning
from dledger_py.broker.admin.groups import Groups
from dledger_py.broker.admin.lookups import Lookups
from dledger_py.broker.admin.members import Consensus
from dledger_py.broker.admin.operations import Operations
from dledger_py.broker.admin.queue_statistics import Progress
from dledger_py.broker.admin.relays import Relays
from dledger_py.broker.admin.replication import Replication
from dledger_py.broker.admin.resets import Resets
from dledger_py.broker.admin.runtime_table import RuntimeTable
from dledger_py.broker.admin.settings import Settings
from dledger_py.broker.admin.topics import Topics
from dledger_py.broker.admin.unsupported import with_refusals
from dledger_py.broker.admin.users import UserAdministration
from dledger_py.broker.admin.whole_group import for_whole_group
from dledger_py.broker.consume.assignments import QueueAssignment
from dledger_py.broker.consume.locks import Locks
from dledger_py.broker.consume.offsets import Offsets
from dledger_py.broker.consume.pull_handler import Pulling
from dledger_py.broker.consume.send_back import SendingBack
from dledger_py.broker.consume.topic_queues import TopicQueues
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.recall import Recalling
from dledger_py.broker.heartbeats.handler import Heartbeats
from dledger_py.broker.monitoring.events import Events
from dledger_py.broker.pop.acknowledgements import Acknowledging
from dledger_py.broker.pop.owners import PopOwners
from dledger_py.broker.pop.peek import Peeking
from dledger_py.broker.pop.pop_handler import Popping
from dledger_py.broker.pop.queues import PopQueues
from dledger_py.broker.pop.redelivery import Redelivery
from dledger_py.broker.produce.duplicate_lookup import DuplicateLookup
from dledger_py.broker.produce.fast_sends import FastSends
from dledger_py.broker.produce.replies import Replies
from dledger_py.broker.produce.send_handler import Sending
from dledger_py.broker.produce.topic_checks import TopicChecks
from dledger_py.broker.retention.retention import Retention
from dledger_py.broker.store.key_index import KeyIndex
from dledger_py.broker.store.key_search import KeySearch
from dledger_py.broker.transaction.end_handler import EndingTransactions
from dledger_py.broker.transaction.resume_handler import Resuming
from dledger_py.remoting.router import Routes, routes


def request_handlers(
    broker: BrokerContext,
    *,
    heartbeats: Heartbeats,
    pop_owners: PopOwners,
    pop_queues: PopQueues,
    redelivery: Redelivery,
    retention: Retention,
    key_index: KeyIndex,
    events: Events,
) -> Routes:
    """All handlers, by the codes that they answer."""
    lookups = Lookups(broker, KeySearch(broker, key_index))
    calls = heartbeats.sharing.calls
    topic_checks = TopicChecks(broker)
    cache = broker.deduplication_cache
    duplicates = DuplicateLookup(broker, cache) if cache is not None else None
    served = with_refusals(
        routes(
            (
                FastSends(broker, duplicates),
                Sending(broker, topic_checks, duplicates),
                SendingBack(broker, topic_checks),
                EndingTransactions(broker),
                Resuming(broker),
                Recalling(broker),
                Pulling(broker),
                Offsets(broker),
                Locks(broker),
                QueueAssignment(broker, TopicQueues(broker)),
                Popping(broker, pop_queues, pop_owners),
                Peeking(broker, pop_queues),
                Acknowledging(broker),
                heartbeats,
                heartbeats.sharing,
                Replies(broker, calls),
                Relays(broker, calls, lookups),
                lookups,
                Topics(broker),
                Groups(broker),
                UserAdministration(broker),
                Operations(broker, RuntimeTable(broker, redelivery)),
                Progress(broker),
                Resets(broker),
                Settings(broker),
                Consensus(broker),
                Replication(broker),
                Cleaning(broker, retention),
                events,
            )
        )
    )
    return for_whole_group(broker, served)
