"""The features and workloads of a run, which each seed draws independently (swarm testing).

A feature that is always on can hide a bug, for example because an operator's deletions excuse every
loss. Runs therefore differ in how many features they use, as well as in which.
"""

from enum import StrEnum
from random import Random

from attrs import frozen


class Feature(StrEnum):
    """Something that a run may use. The comments say when it counts as exercised."""

    # A consumer has handled such a message.
    BATCHES = "batches"
    DELAYS = "delays"
    TRANSACTIONS = "transactions"
    MESSAGE_GROUPS = "message-groups"
    PRIORITIES = "priorities"
    LITE_TOPICS = "lite-topics"
    COMPACTION = "compaction"
    # Such a consumer has handled a message.
    PULLS = "pulls"
    POPS = "pops"
    QUEUE_ORDER = "queue-order"
    GRPC = "grpc"
    ACCESS_CONTROL = "access-control"
    # A consumer has received a message again after failing it.
    RETRIES = "retries"
    FAILING_KEY = "failing-key"
    # The log was trimmed, a topic with a rule was archived, or a chunk was stored in the bucket.
    TRIMMING = "trimming"
    RULES = "rules"
    BUCKET = "bucket"
    # An unfinished message of a topic without a rule was archived.
    UNFINISHED = "unfinished"
    # A member with asynchronous flush has lost power.
    ASYNC_FLUSH = "async-flush"
    # A quota has throttled a request.
    QUOTAS = "quotas"
    # The action or the fault has taken place.
    QUEUE_CHANGES = "queue-changes"
    TOPIC_DELETIONS = "topic-deletions"
    GROUP_DELETIONS = "group-deletions"
    RESETS = "resets"
    MEMBER_CHANGES = "member-changes"
    RESTORE = "restore"
    RESCUE = "rescue"
    DRILL = "drill"
    DEAD_MEMBER = "dead-member"
    LOST_CHUNK = "lost-chunk"
    # A failed message has moved to the timer wheel, or a deferred key has been refilled.
    OUTAGE = "outage"
    HOT_KEY = "hot-key"
    # A consumer has received a suspect, or the leader has extended a silent consumer's lease.
    POISON = "poison"
    SILENCE = "silence"
    # Another tenant has filled the table of messages in flight.
    GREEDY_TENANT = "greedy-tenant"
    # A standby member has applied entries, or its site has taken over in this way.
    STANDBY = "standby"
    SWITCH = "switch"
    PROMOTION = "promotion"
    # A follower has received clients from the load balancer, and has forwarded requests.
    FOLLOWERS = "followers"
    # The plain clients' queues start after a gap in their offsets.
    INITIAL_GAP = "initial-gap"


class Workload(StrEnum):
    """Clients that run in addition to plain producers and consumers."""

    APPLICATIONS = "applications"
    """Random topics, producers, consumers and operator actions, which use the run's features."""
    ATTEMPTS = "attempts"
    SEQUENCES = "sequences"
    ARCHIVE = "archive"


STRICT_WORKLOADS = (Workload.ATTEMPTS, Workload.SEQUENCES, Workload.ARCHIVE)
"""The workloads that check exact counts and offsets, and thus need a cluster that loses nothing."""

LOSSES = frozenset({Feature.ASYNC_FLUSH, Feature.RESTORE, Feature.RESCUE, Feature.PROMOTION})
"""The features with which acknowledged writes may be lost."""

BAD_JOBS = (Feature.OUTAGE, Feature.HOT_KEY, Feature.POISON, Feature.SILENCE)
"""The troubles of a work queue. They all need pop consumers."""

SITES = (Feature.STANDBY, Feature.SWITCH, Feature.PROMOTION)
"""The features that need a second site."""

SITUATIONS = (Feature.FOLLOWERS, Feature.INITIAL_GAP)
"""The awkward clusters. They are drawn independently of each other and of all other features."""

_NOT_STRICT = LOSSES | {Feature.DRILL, Feature.DEAD_MEMBER, Feature.LOST_CHUNK}
_NEED_TRIMMING = {
    Feature.RULES,
    Feature.UNFINISHED,
    Feature.BUCKET,
    Feature.DRILL,
    Feature.LOST_CHUNK,
}

DENSITIES = (0.25, 0.5, 0.75)
"""The probabilities from which a run chooses the one with which it uses each feature."""
TRIMMING_PROBABILITY = 0.8  # Most other features interact with trimming.
STRICT_PROBABILITY = 0.25
BAD_JOB_PROBABILITY = 0.75
GREEDY_TENANT_FACTOR = 0.7  # Its runs are slower, so it is drawn less often than other features.
STANDBY_FACTOR = 0.6  # The same applies to a second site.
SITE_MOVE_PROBABILITY = 0.8
SITUATION_PROBABILITY = 0.4


@frozen
class Mix:
    """The workloads and features of one run. By default, there are only the plain clients."""

    workloads: frozenset[Workload] = frozenset()
    features: frozenset[Feature] = frozenset()

    @classmethod
    def of(cls, *parts: Workload | Feature) -> Mix:
        """Combine workloads and features, and add the features that they need."""
        features = {part for part in parts if isinstance(part, Feature)}
        if Feature.DRILL in features:
            features.add(Feature.BUCKET)
        if features.intersection(BAD_JOBS):
            features.add(Feature.POPS)
        if features.intersection(SITES):
            features.add(Feature.STANDBY)
        if Feature.HOT_KEY in features:
            features.add(Feature.MESSAGE_GROUPS)
        if Workload.ARCHIVE in parts or features & _NEED_TRIMMING:
            features.add(Feature.TRIMMING)
        workloads = {part for part in parts if isinstance(part, Workload)}
        return cls(frozenset(workloads), frozenset(features))

    def __contains__(self, part: Workload | Feature) -> bool:
        return part in (self.workloads if isinstance(part, Workload) else self.features)

    def __str__(self) -> str:
        return " ".join([*sorted(self.workloads), *sorted(self.features)])

    @property
    def may_lose_writes(self) -> bool:
        return bool(self.features & LOSSES)


PLAIN = Mix()


def draw_mix(random: Random) -> Mix:
    """Draw the features of a run. Some runs have strict workloads beside the applications."""
    density = random.choice(DENSITIES)
    later = (*BAD_JOBS, Feature.GREEDY_TENANT, *SITES, *SITUATIONS, Feature.UNFINISHED)
    features = {
        feature for feature in Feature if feature not in later and random.random() < density
    }
    if random.random() < TRIMMING_PROBABILITY:
        features.add(Feature.TRIMMING)
    else:
        features -= {Feature.TRIMMING, *_NEED_TRIMMING}
    workloads = []
    if random.random() < STRICT_PROBABILITY:
        workloads = random.sample(STRICT_WORKLOADS, random.randint(1, 3))
        features -= _NOT_STRICT
    if Workload.SEQUENCES in workloads:  # It lets lite subscriptions lapse within seconds.
        features.discard(Feature.LITE_TOPICS)
    if Feature.POPS in features:  # Otherwise, nearly every run would have pop consumers.
        features.update(feature for feature in BAD_JOBS if random.random() < BAD_JOB_PROBABILITY)
    if random.random() < density * GREEDY_TENANT_FACTOR:
        features.add(Feature.GREEDY_TENANT)
    if random.random() < density * STANDBY_FACTOR:
        moves = (Feature.SWITCH,) if workloads else (Feature.SWITCH, Feature.PROMOTION)
        features.add(Feature.STANDBY)
        features.update(move for move in moves if random.random() < SITE_MOVE_PROBABILITY)
    features.update(feature for feature in SITUATIONS if random.random() < SITUATION_PROBABILITY)
    if Feature.TRIMMING in features and random.random() < density:
        features.add(Feature.UNFINISHED)
    return Mix.of(Workload.APPLICATIONS, *workloads, *features)
