"""Runs an offline import from start to finish."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from attrs import evolve, frozen

from dledger_py.actors import FailStop
from dledger_py.broker.produce.message_types import LITE, topic_type
from dledger_py.broker.settings import delay_levels
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.membership import is_node_name
from dledger_py.broker.settings.rules import check_identity, check_name
from dledger_py.migration.apache_rules import FILE_RESERVED_HOURS, short_rule_note
from dledger_py.migration.errors import MigrationRefused
from dledger_py.migration.metadata import Metadata, read_metadata
from dledger_py.migration.metadata.notes import list_names
from dledger_py.migration.offline import findings, target
from dledger_py.migration.offline.broker_conf import BrokerConf
from dledger_py.migration.offline.commit_log import PLAIN
from dledger_py.migration.offline.consume_queues import read_queue_ends
from dledger_py.migration.offline.copy import copy_log
from dledger_py.migration.offline.findings import HOUR_MS
from dledger_py.migration.offline.plan import Plan, importable_topics, make_plan
from dledger_py.migration.offline.selection import select_queues
from dledger_py.migration.offline.sources import Source, choose_source, majority_note
from dledger_py.migration.offline.store_files import Store, find_store, lock_store
from dledger_py.migration.offline.survey import Survey
from dledger_py.migration.offline.verification import VerificationFailed, WrittenLogs, verify
from dledger_py.migration.pending import PendingMessages
from dledger_py.raft.membership import Configuration
from dledger_py.raft.types import NodeId
from dledger_py.remoting.commands.attribute_names import RESERVE_TIME
from dledger_py.remoting.commands.retention_rules import parse_rule
from dledger_py.runtime.progress import SILENT, ProgressReporter
from dledger_py.storage import Corrupt, Identity
from dledger_py.storage.formats import End, LogFailed


@frozen(kw_only=True)
class ImportOptions:
    """The arguments of an import. Creating an instance **raises** ValueError if one is invalid."""

    stores: Sequence[Path]
    into: Path | None = None
    """The destination, which only a dry run may omit."""
    members: Sequence[str] = ("n0", "n1", "n2")
    cluster_id: str = "dledger"
    broker_name: str | None = None
    conf: BrokerConf = BrokerConf()
    delay_levels: str | None = None
    log_directories: Sequence[Path] = ()
    metadata_format: str | None = None
    key_file: Path | None = None
    acl_files: Sequence[Path] = ()
    without_users: bool = False
    accept_data_loss: bool = False
    dry_run: bool = False

    def __attrs_post_init__(self) -> None:
        if self.into is None and not self.dry_run:
            raise ValueError("specify the destination with --into, or use --dry-run")
        if len({store.resolve() for store in self.stores}) < len(self.stores):
            raise ValueError("a store is specified more than once")
        if self.log_directories and len(self.stores) > 1:
            raise ValueError(
                "--commit-log requires a single STORE; to compare several members, put a link "
                "to each commit log into its store"
            )
        for member in self.members:
            if not is_node_name(member):
                raise ValueError(
                    f"--members lists {member!r}, but a member's name must be a letter followed "
                    "by a number, such as n0"
                )
        Configuration(voters=tuple(sorted(map(NodeId, self.members))))
        check_identity("--cluster", self.cluster_id, example="dledger")
        if self.broker_name is not None:
            check_name("--group", self.broker_name, example="broker-a")
        delay_levels.parse_levels(self.levels)

    @property
    def levels(self) -> str:
        """The old broker's `messageDelayLevel`."""
        return self.delay_levels or self.conf.delay_levels or delay_levels.DEFAULT


@frozen(kw_only=True)
class ImportResult:
    """What an import found and, unless it was a dry run, wrote and verified."""

    source: Source
    plan: Plan
    cluster_name: str
    broker_name: str
    notes: Sequence[str]
    required_bytes: int
    """The space that all members need together during the import."""
    free_bytes: int | None


def import_store(
    options: ImportOptions, *, now_ms: int, progress: ProgressReporter = SILENT
) -> ImportResult:
    """Create a data directory for each member from the most complete store.

    **Blocks** while it reads the commit log twice and the new logs once.
    **Durability**: the directories are on disk on return.
    **Raises** MigrationRefused or OSError. No member's directory has then been created.
    """
    with ExitStack() as cleanup:
        stores = []
        for directory in options.stores:
            extra = (*options.log_directories, *options.conf.log_directories_of(directory))
            stores.append(find_store(directory, extra))
            cleanup.enter_context(lock_store(directory))
        into, staging = options.into, None
        if into is not None:
            sources = {file.path.parent for store in stores for file in store.files}
            target.check_outside(into, [*options.stores, *sources])
            if not options.dry_run:
                staging = cleanup.enter_context(target.open_staging(into))
            target.check_destination(into, options.members)
        result = _survey(options, stores, now_ms, progress)
        if staging is None:
            return result
        if result.free_bytes is not None and result.free_bytes < result.required_bytes:
            raise MigrationRefused(
                f"the import needs {result.required_bytes:,} bytes in {into}, but only "
                f"{result.free_bytes:,} are free"
            )
        try:
            _write(options, result, staging, progress)
        except Corrupt as error:
            reason = f"{error.file}, byte {error.offset}: {error.reason}"
            raise VerificationFailed(reason) from error
        except (FailStop, LogFailed, OSError) as error:
            raise MigrationRefused(f"the import into {into} failed: {error}") from error
        return result


def _survey(
    options: ImportOptions, stores: Sequence[Store], now_ms: int, progress: ProgressReporter
) -> ImportResult:
    lacks_key = options.dry_run and options.key_file is None and not options.acl_files
    read = partial(
        read_metadata,
        metadata_format=options.metadata_format,
        key_file=options.key_file,
        acl_files=options.acl_files,
        without_users=options.without_users or lacks_key,
    )
    source = choose_source(stores, read, accept_data_loss=options.accept_data_loss)
    metadata, conf, defaults = source.metadata, options.conf, BrokerConfig()
    cluster = conf.cluster_name or metadata.cluster_name or defaults.cluster_name
    broker = _broker_name(options, source)
    ends = read_queue_ends(source.store)
    pending = PendingMessages(
        source.metadata_directory,
        metadata,
        levels_ms=delay_levels.parse_levels(options.levels),
        now_ms=now_ms,
    )
    survey = Survey(
        store=source.store,
        pending=pending,
        lite_parents={name for name, topic in metadata.topics.items() if topic_type(topic) == LITE},
        accept_data_loss=options.accept_data_loss,
    )
    with closing(pending):
        survey.run(progress)
        metadata = without_short_rules(
            metadata.with_topics_of(survey.queues), conf.retention_hours or FILE_RESERVED_HOURS
        )
        notes = list(findings.log_notes(survey, ends))
        topics = importable_topics(metadata, cluster, broker)
        selection = select_queues(survey, topics, ends, metadata.offsets)
        summary = pending.finish(selection)
    plan = make_plan(selection, metadata, summary, cluster=cluster, broker=broker, now_ms=now_ms)
    losses = [*findings.losses(plan, ends), *rule_losses(plan)]
    if survey.reader.term != PLAIN and (loss := majority_note(len(stores), conf.dledger_members)):
        losses.append(loss)
    if losses and not options.accept_data_loss:
        raise MigrationRefused(
            f"the import may lose messages. {' '.join(losses)} To import the store nevertheless, "
            "use --accept-data-loss."
        )
    notes += losses
    notes += (*findings.message_notes(plan), *findings.offset_notes(plan), *rule_notes(plan))
    notes += (*metadata.notes, *summary.notes)
    notes += findings.setting_notes(
        plan,
        retention_hours=min(
            conf.retention_hours or defaults.retention_hours, defaults.retention_hours
        ),
        max_message_bytes=defaults.max_message_bytes,
    )
    return ImportResult(
        source=source,
        plan=plan,
        cluster_name=cluster,
        broker_name=broker,
        notes=notes,
        required_bytes=plan.member_bytes * len(options.members) + summary.record_bytes,
        free_bytes=None if options.into is None else target.free_bytes(options.into),
    )


def _broker_name(options: ImportOptions, source: Source) -> str:
    name = options.broker_name or options.conf.broker_name or source.metadata.broker_name
    if name is None:
        raise MigrationRefused(
            f"{source.metadata_directory} does not show the name of its broker group; specify the "
            "old brokerName with --group, or the old broker.conf with --broker-conf"
        )
    try:
        check_name("brokerName", name, example="broker-a")
    except ValueError as error:
        raise MigrationRefused(f"{error}; choose another name with --group") from error
    return name


def _write(
    options: ImportOptions, result: ImportResult, staging: Path, progress: ProgressReporter
) -> None:
    plan = result.plan
    identities = [
        Identity(cluster=options.cluster_id, group=result.broker_name, member=member)
        for member in options.members
    ]
    # Clients and message ids still refer to Apache's positions. The new log starts after the old
    # one, so that such a position never finds a different message.
    position = max((file.end for file in result.source.store.files), default=1)
    start = End(index=1, term=1, position=position, crc=0)
    with target.open_group_writer(staging, identities, plan.initial_state(), start) as writer:
        messages_end = copy_log(plan, writer, staging, progress)
        writer.sync()
        logs = WrittenLogs(staging=staging, identities=identities, start=start, end=writer.end)
        verify(plan, messages_end, logs, progress)
        writer.activate()
    target.publish(staging)


def without_short_rules(metadata: Metadata, log_hours: int) -> Metadata:
    """Remove each `reserve.time` that is shorter than the retention of Apache's commit log."""
    topics, notes = dict(metadata.topics), list(metadata.notes)
    for name, topic in metadata.topics.items():
        if note := short_rule_note(name, topic.attributes, log_hours):
            notes.append(note)
            kept = tuple(pair for pair in topic.attributes if pair[0] != RESERVE_TIME)
            topics[name] = evolve(topic, attributes=kept)
    return evolve(metadata, topics=topics, notes=tuple(notes))


def rule_notes(plan: Plan) -> Iterator[str]:
    """Yield a note about the topics that have their own age limit."""
    if ages := _age_limits(plan):
        yield (
            f"These topics keep their messages for their {RESERVE_TIME} instead of retention_hours,"
            " and need disk space or a bucket for that: "
            f"{list_names(f'{name} ({hours} hours)' for name, hours in ages.items())}."
        )


def rule_losses(plan: Plan) -> Iterator[str]:
    """Yield a sentence for each kind of rule under which a topic would lack messages."""
    ages, expired = _age_limits(plan), []
    for (name, _queue_id), history in plan.selection.histories.items():
        oldest = plan.selection.record_at(history.first_position) if name in ages else None
        if oldest and plan.now_ms - oldest.store_timestamp_ms >= (ages[name] - 1) * HOUR_MS:
            expired.append(name)
    if expired:
        yield (
            f"These topics have messages that are about as old as their {RESERVE_TIME} or older. "
            "Such messages are deleted as soon as the group starts, even if they have not been "
            f"consumed. Raise the attribute before the import to keep them: {list_names(expired)}."
        )
    incomplete = [
        name
        for (name, _queue_id), offsets in plan.selection.ranges.items()
        if offsets.start and (rule := parse_rule(plan.topics[name].attributes)) and rule.compacted
    ]
    if incomplete:
        yield (
            "These compacted topics have older messages that exist only in Apache's compaction "
            "log, which is not imported, so keys may be missing. Send the current value of every "
            f"key again before you stop the old broker: {list_names(incomplete)}."
        )


def _age_limits(plan: Plan) -> dict[str, int]:
    """Return the age limit, in hours, of each topic whose rule has one."""
    rules = {name: parse_rule(topic.attributes) for name, topic in plan.topics.items()}
    return {name: rule.age_hours for name, rule in rules.items() if rule and rule.age_hours}
