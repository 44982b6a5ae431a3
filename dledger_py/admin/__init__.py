"""The administration API: `from dledger_py.admin import Admin`.

See also: docs/internals/admin-commands.md, which explains how to add an admin command.
"""

from dledger_py.admin.access.records import PolicyEntry, User
from dledger_py.admin.admin import Admin
from dledger_py.admin.costs.check import NeedsForce
from dledger_py.admin.groups import GroupSettings, NewOffset
from dledger_py.admin.health.health import Finding, GroupHealth, Health, Severity
from dledger_py.admin.health.protection_health import Protection
from dledger_py.admin.health.site_health import StandbyHealth
from dledger_py.admin.messages.resender import ResendCounts
from dledger_py.admin.records import (
    BrokerState,
    GroupProgress,
    MembersOutOfReach,
    MemberState,
    NameServerState,
    QueueLag,
    QueueState,
    RaftState,
    UnknownName,
)
from dledger_py.admin.requests.all_groups import PartlyChanged
from dledger_py.admin.requests.missing_groups import GroupsMissing, partial_results
from dledger_py.admin.requests.shared_connections import shared_connections
from dledger_py.admin.sites.group_sites import GroupSites, Promotion
from dledger_py.remoting.commands.events import Event
from dledger_py.remoting.commands.groups import GroupConfig
from dledger_py.remoting.commands.lost_chunks import ChunkLoss, LostMessages, UnreadableChunk
from dledger_py.remoting.commands.quotas import QuotaStatus
from dledger_py.remoting.commands.sites import SiteMember, SiteStatus, StandbyLag

__all__ = [
    "Admin",
    "BrokerState",
    "ChunkLoss",
    "Event",
    "Finding",
    "GroupConfig",
    "GroupHealth",
    "GroupProgress",
    "GroupSettings",
    "GroupSites",
    "GroupsMissing",
    "Health",
    "LostMessages",
    "MemberState",
    "MembersOutOfReach",
    "NameServerState",
    "NeedsForce",
    "NewOffset",
    "PartlyChanged",
    "PolicyEntry",
    "Promotion",
    "Protection",
    "QueueLag",
    "QueueState",
    "QuotaStatus",
    "RaftState",
    "ResendCounts",
    "Severity",
    "SiteMember",
    "SiteStatus",
    "StandbyHealth",
    "StandbyLag",
    "UnknownName",
    "UnreadableChunk",
    "User",
    "partial_results",
    "shared_connections",
]
