"""Planted bugs that show that a rule of the model works. Only their stories hunt them."""

import random

from attrs import evolve

from chaos.sim.search.planted.planting import Bug
from dledger_py.broker.clients.tags_in_force import TagsInForce
from dledger_py.broker.consume import own_subscriptions
from dledger_py.broker.consume.stranded_retries import StrandedRetries
from dledger_py.broker.pop import selection
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.state import pop_resets
from dledger_py.broker.state.commands import locks
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.broker.state.locks import Locks
from dledger_py.broker.state.snapshot_sections import SECTIONS, SectionKind
from dledger_py.client.produce import merged_sends, queue_choice
from dledger_py.monitoring.succession import Succession
from dledger_py.worker import periodic

NO_PURGED_POPS = evolve(SECTIONS[SectionKind.PURGED_POPS], capture=lambda _state: [])


async def _always(*_args: object, **_options: object) -> bool:
    return True


async def _never(*_args: object, **_options: object) -> bool:
    return False


BUGS = (
    Bug(
        key="tick_skipped",
        name="A late tick is skipped.",
        finding="passed:",
        patches=((periodic, "was_sent", _always),),
    ),
    Bug(
        key="tick_repeated",
        name="A late request repeats a tick.",
        finding="redelivery:",
        patches=((periodic, "was_sent", _never),),
    ),
    Bug(
        key="reset_ends_leases",
        name="A reset ends ordered leases.",
        finding="overlap:",
        patches=((pop_resets, "KEPT_LEASES", HIGHEST + 1),),
    ),
    Bug(
        key="lock_ignores_leases",
        name="A lock ignores ordered leases.",
        finding="overlap:",
        patches=((locks, "may_lock", lambda *_args: True),),
    ),
    Bug(
        key="pop_ignores_locks",
        name="An ordered pop ignores locks.",
        finding="overlap:",
        patches=((Locks, "get", lambda *_args: None),),
    ),
    Bug(
        key="resend_beside_key",
        name="A resent dead letter runs beside its key.",
        finding="overlap:",
        patches=((selection, "running_keys", lambda *_args: None),),
    ),
    Bug(
        key="retry_blocks_pop",
        name="A waiting retry blocks another kind of pop.",
        finding="stall:",
        patches=((selection, "needs_handover", lambda *_args: False),),
    ),
    Bug(
        key="retries_stranded",
        name="Retries stay in the retry topic of the other kind of consumer.",
        finding="leftover:",
        patches=((StrandedRetries, "_stranded_queues", lambda _self: ()),),
    ),
    Bug(
        key="snapshot_omits_purges",
        name="A snapshot omits which leases were purged.",
        finding="snapshot:",
        patches=((SECTIONS, SectionKind.PURGED_POPS, NO_PURGED_POPS),),
    ),
    Bug(
        key="key_moves",
        name="A key has no fixed queue.",
        finding="move:",
        patches=((queue_choice, "by_key", lambda queues, _key: random.choice(queues)),),
    ),
    Bug(
        key="sends_retried_apart",
        name="Concurrent sends of a key are retried independently.",
        finding="stored order:",
        patches=((merged_sends, "is_deferred", lambda _send: True),),
    ),
    Bug(
        key="send_stored_again",
        name="A repeated send is stored again.",
        finding="copy:",
        patches=((BrokerConfig, "deduplicates", False),),
    ),
    Bug(
        key="promotion_refused",
        name="A site that is shown as ready cannot be promoted.",
        finding="ready:",
        patches=((Succession, "promotion_objection", lambda *_args: "a planted objection"),),
    ),
    Bug(
        key="push_skips_tags",
        name="A push consumer skips what another one wants.",
        finding="count:",
        patches=((own_subscriptions, "reserved_by_filters", lambda *_args: None),),
    ),
    Bug(
        key="tag_forgotten",
        name="The tag of an absent consumer is forgotten.",
        finding="count:",
        patches=((TagsInForce, "entries", lambda *_args: {}),),
    ),
)
