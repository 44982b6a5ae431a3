"""The feature level of a broker group, which selects the rules for applying the log.

During a rolling upgrade, an entry must have the same meaning on all members, and a member stops if
it encounters an unknown command. New rules and new commands are therefore tied to a feature level.
Once all members support a higher level, the leader raises the group's level with a log entry (see
`leadership.feature_levels`). The old rules still apply to all earlier entries.

| level | since | features |
|---|---|---|
| 1 | 0.1.0 | |
| 2 | 0.2.0 | re-created topics continue at their old offsets; 8-byte recalls; users |
| 3 | 0.3.0 | pop retry topics `%RETRY%group+topic`; deliveries that do not count as attempts |
| 4 | 0.5.0 | order per message group; priority topics; lite topics |
| 5 | 0.6.0 | many transaction verdicts in one entry |
| 6 | 0.8.0 | retention rules and the archive; compaction; quotas |
| 7 | 0.9.0 | positions in every queue; gaps after a loss; lost chunks; trims per topic; sites |
| 8 | 0.10.0 | other broker groups' topics; closed groups; the times of changes; settings |
| 9 | 0.11.0 | idle consumer groups; failure reports; request versions; recorded replacements |
| 10 | 0.12.0 | unread topics and lite messages are kept; group filters; proofs; fair pops |

Invariants: The level never decreases, and the meaning of a level never changes. A member stops if
it does not support its group's level.
"""

from typing import Final

from attrs import define

from dledger_py import limits

FIRST: Final = 1

LIFECYCLES: Final = 2
"""A re-created topic or group does not inherit its predecessor's messages and offsets."""

USERS: Final = 2
"""The commands that change users and their policies are available."""

SEPARATE_RETRIES: Final = 3
"""Each combination of consumer group and topic has a separate pop retry topic (see `names`)."""

EXACT_ATTEMPTS: Final = 3
"""A consumer can return a popped message without using up an attempt (`ReleaseMessages`). In an
ordered pop, only the first unacknowledged message uses up an attempt.
"""

KEYED_POPS: Final = 4
"""Pops can keep order per message group (`PopKeyedMessages`)."""

LITE_TOPICS: Final = 4
"""Topics can have the message types `LITE` and `PRIORITY`, and groups can have attributes."""

ARCHIVE: Final = 6
"""Topics can have retention rules, and messages can be kept in chunks (see `archive`)."""

SUBSCRIPTIONS: Final = 7
"""A consumer group that has subscribed to a topic has a position in each of its queues."""

GAPS: Final = 7
"""Offsets and positions leave a gap after the log may have lost acknowledged entries."""

LOST_CHUNKS: Final = 7
"""An operator can give up a chunk that cannot be read."""

TOPIC_GUARDS: Final = 7
"""A deletion is declined only by changes that concern its own topic."""

CLAIMS: Final = 7
"""The group records its writers, and claims the objects that it needs in the bucket."""

TRIMMED_ATTEMPTS: Final = 7
"""If a trim deletes the failed message of an ordered pop, the next one uses up no attempt."""

POP_FAILURES: Final = 7
"""Pops record failures and deaths, defer long message groups, and have several retry queues."""

FAIR_SHARES: Final = 7
"""A full table has a reserve for the owners that did not fill it (see `dledger_py.limits`)."""

PEERS: Final = 8
"""The group records the other broker groups' topics, and can be closed to producers."""

CHANGE_TIMES: Final = 8
"""The time of each change to a topic, consumer group or user is recorded (see `change_times`)."""

COHORTS: Final = 8
"""Suspects are delivered in shrinking cohorts before they are delivered alone."""

SETTINGS: Final = 8
"""Changes to the group's settings are in the log (see `recorded_settings`)."""

ADOPTION: Final = 8
"""A new group obtains the users and consumer groups of older ones, and users can be copied."""

IDEMPOTENCY: Final = 8
"""A send can have an idempotency key (see `idempotency_keys`)."""

LAST_ERRORS: Final = 8
"""A popped message that waits for its retry refers to its error (`ReturnWithErrors`)."""

JOB_ACTIONS: Final = 8
"""An operator can run, cancel and purge jobs, and resent and discarded dead letters are marked."""

GROUP_TAGS: Final = 8
"""The tags of a group's pop consumers are recorded, and pops can set other tags aside."""

PRIORITY_NUMBERS: Final = 8
"""A topic can have the attribute `priority.lowest`."""

MOVES: Final = 8
"""A new member can replace another, and the log can name the preferred leader."""

MODE_CHANGES: Final = 8
"""A waiting retry does not block the pops of another kind (see `mode_changes`)."""

KEPT_LEASES: Final = 8
"""A running ordered message keeps its lease when its group is reset or deleted."""

FAILURE_REPORTS: Final = 9
"""A pop consumer's own limit on attempts applies (`ReportFailure` and `ReplaceMessage`)."""

IDLE_GROUPS: Final = 9
"""The log records since when each consumer group has had no consumer (see `idle_groups`)."""

KEPT_TOPIC_LOCKS: Final = 9
"""Unexpired queue locks survive the deletion of their topic, or of the subscription to it."""

RESET_STARTS: Final = 9
"""A reset that subscribes a group starts it at the end of the queues that a resize has removed."""

REWINDING_DELETIONS: Final = 9
"""Deleting a group's settings rewinds its push consumers to the unordered pops that it drops."""

VERSIONS: Final = 9
"""An administrative request can depend on the version of what it changes (`IfUnchanged`)."""

UNREAD_TOPICS: Final = 10
"""A topic's first reader skips nothing that has waited for it (see `unread_topics`)."""

EXPIRED_MARKS: Final = 10
"""Expired transactions that were resumed or discarded are marked like dead letters."""

LITE_ARCHIVE: Final = 10
"""Unfinished lite messages move to the archive (see `lite_topics`)."""

FILTERS_IN_FORCE: Final = 10
"""`RecordTags` also records SQL92 filters, and which kind of consumer had a topic first."""

MEMBER_PROOF: Final = 10
"""Every member can prove the cluster key, so a peer that does not is refused."""

TWO_SECRETS: Final = 10
"""A user's encrypted text can contain two secrets (see `access.users.split_secrets`)."""

FAIR_POPS: Final = 10
"""Unordered pops can serve message groups in turn (`PopFairMessages`)."""

LOWEST_SERVED: Final = 9
"""The level below which a leader is not ready. Lower levels occur only in new logs and old data."""

HIGHEST: Final = 10
"""The highest level that this build supports."""


@define
class FeatureLevel:
    """The current feature level of the broker group."""

    number: int = FIRST

    def has(self, level: int) -> bool:
        """Check whether the rules of this level apply."""
        return self.number >= level

    def capacity(self, limit: int) -> int:
        """Return the size that a table with this limit never exceeds."""
        return limits.capacity(limit) if self.has(FAIR_SHARES) else limit
