"""The `dledger machine backup`, `verify` and `restore` commands, which cover all broker groups.

A cluster's backup is a directory with an ordinary backup of each group, named after the group. No
machine needs to have every group, so several machines can contribute to one backup.

Invariant: A group's subdirectory gets its name only when the backup in it is complete and current.

See also: `log.backups` handles a single group.
"""

from __future__ import annotations

import shutil
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from dledger_py.cli.log import backups
from dledger_py.cli.log.group_directories import nested_directories
from dledger_py.cli.machine import backup_series
from dledger_py.cli.options.broker_settings import load_broker_config, machine_config_option
from dledger_py.cli.options.declarations import JSON_WITHOUT_PROGRESS, combined
from dledger_py.cli.terminal.exits import FAILED, USAGE, fail
from dledger_py.cli.terminal.output import hint, print_json, say
from dledger_py.runtime.group_layout import count_to_run

if TYPE_CHECKING:
    from dledger_py.access.cluster_keys import ClusterKeys
    from dledger_py.broker.settings.config import BrokerConfig
    from dledger_py.ledger.repair.group_recovery import RecoveredMember

_backup_options: Final = combined(
    click.argument("root", metavar="BACKUP", type=click.Path(file_okay=False, path_type=Path)),
    machine_config_option,
    click.option(
        "--without",
        multiple=True,
        metavar="NAME",
        help="Leave out a broker group, such as one that has been removed; repeatable.",
    ),
)

accept_data_loss_option: Final = click.option(
    "--accept-data-loss",
    is_flag=True,
    help="Restore even if archived messages are missing, the bucket cannot be checked, or the "
    "secret file lacks the backup's key.",
)


@click.command()
@_backup_options
@click.option(
    "--keep",
    type=click.IntRange(min=2),
    metavar="COUNT",
    help="Back up this machine's members into a new, dated subdirectory of BACKUP, and keep only "
    "the newest COUNT backups of each group there.",
)
@JSON_WITHOUT_PROGRESS
def backup(
    root: Path, config_file: Path, without: Collection[str], keep: int | None, as_json: bool
) -> None:
    """Back up every broker group into the directory BACKUP.

    The groups are copied one after another, so the backup has no common instant. If this machine is
    not a member of every group, the exit code is 1. Then run the command with the same directory on
    further machines, which add the groups that are missing.
    """
    from dledger_py.backup.backup_time import record_attempt

    machine = load_broker_config(config_file)
    names = _group_names(machine, without)
    stored = nested_directories(str(machine.data_dir))
    if unlisted := [name for name in stored if name not in {*names, *without}]:
        fail(
            f"{machine.data_dir} has {', '.join(unlisted)}, which {config_file} does not run, so "
            "nothing was backed up; use the broker's own settings, or leave out a removed group "
            "with --without NAME"
        )
    elsewhere: list[str] = []
    if keep is not None:
        own = [group.broker_name for group in _groups(machine, names) if _has_member(group)]
        names, elsewhere = own, [name for name in names if name not in own]
        if not names:
            hint("this machine has no member of any broker group, so there is nothing to back up")
            return
        for group in _groups(machine, names):  # An alert must fire if the first one is refused.
            record_attempt(group.data_dir)
        root = backup_series.start_next(root, machine, names, keep=keep)
    wanted = _missing(root, names)
    if not wanted:
        fail(f"{root} already has a backup of every broker group; choose a new directory")
    if present := [name for name in names if name not in wanted]:
        hint(f"{root} already has {', '.join(present)}, which this run leaves unchanged")
    attempts = [_add(root, group, as_json) for group in _groups(machine, wanted)]
    documents = [document for document in attempts if document]
    _finish(root, names, documents, elsewhere, as_json=as_json)


def _has_member(group: BrokerConfig) -> bool:
    """Check whether this machine has a member of the group, even if its data is damaged."""
    from dledger_py.broker.waiting.removal_record import is_removed
    from dledger_py.storage import Corrupt

    try:
        commit_index = _commit_index(group.data_dir)
    except Corrupt:
        return True
    return commit_index > 0 and not is_removed(group.data_dir, commit_index)


def _commit_index(directory: Path) -> int:
    """Return the index of the last committed entry, or 0 if the directory has no log."""
    from dledger_py.storage import RealFiles
    from dledger_py.storage.hard_state import HARD_STATE_NAME, read_hard_state

    if not (directory / HARD_STATE_NAME).exists():
        return 0
    return read_hard_state(RealFiles(), str(directory)).state.commit


def _add(root: Path, group: BrokerConfig, as_json: bool) -> dict[str, Any] | None:
    """Add one group to the backup and describe the result, or explain why it was left out."""
    from dledger_py.backup.backup import BackupError
    from dledger_py.backup.inspection import NoLog
    from dledger_py.backup.machine_note import MachineNote, write_note
    from dledger_py.backup.manifest import BadBackup
    from dledger_py.broker.waiting.removal_record import is_removed
    from dledger_py.storage import Corrupt, RealFiles

    name, directory = group.broker_name, group.data_dir
    unfinished = root / f"{name}.{group.node}.unfinished"
    shutil.rmtree(unfinished, ignore_errors=True)
    try:
        commit_index = _commit_index(directory)
        if not commit_index:
            raise NoLog(f"{directory} has no committed entries of it")
        if is_removed(directory, commit_index):
            raise BackupError("it has been removed from the group, so its data is out of date")
        if not as_json:
            say(f"backing up {name} from {directory}")
        copy = backups.take_backup(str(directory), str(unfinished), as_json=as_json)
        if copy.damage or copy.source.is_outdated:
            raise BackupError("; ".join(copy.damage) or copy.source.limitation(group.node))
        if not _missing(root, [name]):
            raise BackupError("another machine has added it in the meantime")
        keys = _readable_keys(group)
        key_id = keys.key_id if keys else ""
        write_note(unfinished, MachineNote(key_id=key_id, group_count=group.group_count))
        RealFiles().fsync_directory(str(unfinished))
        unfinished.rename(root / name)
        RealFiles().fsync_directory(str(root))
    except (NoLog, BackupError, BadBackup, Corrupt) as error:
        hint(f"{group.node} does not back up {name}: {error}")
        return None
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)
    return copy.report(str(root / name), as_json=as_json)


def _readable_keys(config: BrokerConfig) -> ClusterKeys | None:
    """Return the broker's keys. A backup or a restore also works without access to them."""
    with suppress(ValueError):
        return config.access.read_keys()
    return None


@click.command()
@_backup_options
@JSON_WITHOUT_PROGRESS
def verify(root: Path, config_file: Path, without: Collection[str], as_json: bool) -> None:
    """Verify that BACKUP has a sound backup of every broker group."""
    machine = load_broker_config(config_file)
    names = _group_names(machine, without)
    _check_is_one_backup(root)
    bucket_config = config_file if machine.archive.bucket else None
    documents = [
        backups.verify_backup(str(root / name), bucket_config, as_json=as_json)
        for name in names
        if not _missing(root, [name])
    ]
    _finish(root, names, documents, as_json=as_json)


@click.command()
@_backup_options
@accept_data_loss_option
@JSON_WITHOUT_PROGRESS
def restore(
    root: Path, config_file: Path, without: Collection[str], accept_data_loss: bool, as_json: bool
) -> None:
    """Restore this machine's member of every broker group from BACKUP.

    This creates new broker groups, whose members are those in the settings. Run the command on each
    of those machines with the same backup, and then start them.
    """
    restore_members(root, config_file, without, accept_data_loss=accept_data_loss, as_json=as_json)


def restore_members(
    root: Path,
    config_file: Path,
    without: Collection[str] = (),
    *,
    keys: ClusterKeys | None = None,
    accept_data_loss: bool = False,
    as_json: bool = False,
) -> None:
    """Restore the members that the settings describe, or exit with the reason why that fails.

    `keys` are those with which the broker will start, if its key file does not have them yet.
    """
    machine = load_broker_config(config_file)
    if machine.ledger.join:
        fail(f"{config_file}: list the new groups' members, and remove ledger.join", USAGE)
    names = _group_names(machine, without)
    _check_is_one_backup(root)
    if missing := _missing(root, names):
        fail(
            f"{root} has no backup of {', '.join(missing)}, so nothing was restored; copy each "
            "group's subdirectory there from the backup of a machine that had a member of it, or "
            "leave out a removed group with --without NAME"
        )
    if others := [name for name in _groups_in(root) if name not in {*names, *without}]:
        count = count_to_run(machine.broker_name, others)
        remedy = f"set group_count to {count}" if count > len(names) else "add it to the settings"
        fail(
            f"{root} has a backup of {others[0]}, which this machine's settings do not run; "
            f"{remedy}, or leave it out with --without {others[0]}",
            USAGE,
        )
    keys = keys or _readable_keys(machine)
    if keys and not all(_has_keys_of(root / name, keys) for name in names):
        problem = f"the secret file lacks a key that the cluster had when {root} was made"
        if not accept_data_loss:
            fail(
                f"{problem}, so it is outdated or belongs to another cluster, and nothing was "
                "restored. Use the file from the latest `dledger access rotate-key`. If every copy "
                "of it is lost, add --accept-data-loss"
            )
        hint(f"{problem}; if it is an old file, rotate the key, and give the users new secrets")
    bucket_config = config_file if machine.archive.bucket else None
    prepared = [
        backups.Restore.prepare(
            str(root / group.broker_name),
            str(group.data_dir),
            bucket_config,
            accept_data_loss=accept_data_loss,
            as_json=as_json,
            finished=_find_restored(root, group),
        )
        for group in _groups(machine, names)
    ]
    documents = []
    try:
        for group, job in zip(_groups(machine, names), prepared, strict=True):
            members = _members(group)
            documents.append(job.run(group.node, members, group.cluster_id, group.broker_name))
    finally:
        if len(documents) < len(prepared):
            hint("the restore is incomplete; repeat it before you start the broker")
    _record_lost_logs(_groups(machine, without))
    if as_json:
        print_json({"groups": documents})


def _record_lost_logs(left_out: Sequence[BrokerConfig]) -> None:
    """Keep the groups that start empty from reusing offsets at which consumers may still be."""
    from dledger_py.ledger.persistence.losses import record_lost_log
    from dledger_py.storage.files import RealFiles

    for group in left_out:
        with backups.reported_errors(str(group.data_dir)):
            if not _commit_index(group.data_dir):
                record_lost_log(RealFiles(), str(group.data_dir))


def group_count_of(root: Path, first_name: str, without: Collection[str]) -> int:
    """Return the `group_count` of the cluster that was backed up."""
    from dledger_py.backup.machine_note import read_note

    names = [name for name in _groups_in(root) if name not in without]
    with backups.reported_errors(str(root)):
        recorded = [read_note(root / name).group_count for name in names]
    return max([count_to_run(first_name, names), *recorded])


def _groups_in(root: Path) -> list[str]:
    from dledger_py.backup.backup import is_backup
    from dledger_py.storage.files import RealFiles

    paths = (path for path in sorted(root.iterdir()) if path.suffix != ".unfinished")
    return [path.name for path in paths if is_backup(RealFiles(), str(path))]


def _check_is_one_backup(root: Path) -> None:
    """Exit if the directory is one level above or below a cluster's backup."""
    from dledger_py.backup.manifest import MANIFEST_NAME

    if (root / MANIFEST_NAME).exists():
        fail(f"{root} is the backup of one broker group; name the directory that contains it")
    dated = root.glob(f"{backup_series.NAME_PATTERN}/*/{MANIFEST_NAME}")
    finished = [path.parents[1] for path in dated if path.parent.suffix != ".unfinished"]
    if finished and not _groups_in(root):
        fail(
            f"{root} is a series of backups; name one of them, such as the newest, {max(finished)}"
        )


def _has_keys_of(backup: Path, keys: ClusterKeys) -> bool:
    """Check whether the keys are at least as new as a group's backup.

    Older ones would put a retired key and authority back in force, and lock out the newer users.
    """
    from dledger_py.backup.machine_note import read_note
    from dledger_py.cli.log.backup_archive import users_in

    with backups.reported_errors(str(backup)):
        if key_id := read_note(backup).key_id:
            return keys.has_used(key_id)
    # Only the users' secrets show which keys the cluster had.
    return all(keys.decrypt(user.name, user.encrypted_secret) for user in users_in(str(backup)))


def _find_restored(root: Path, group: BrokerConfig) -> RecoveredMember | None:
    """Return the group's member if an earlier run of the same command has restored it."""
    from dledger_py.ledger.repair.group_recovery import find_restored_member
    from dledger_py.storage.files import RealFiles

    source = str(root / group.broker_name)
    with backups.reported_errors(str(group.data_dir)):
        return find_restored_member(
            RealFiles(),
            source,
            str(group.data_dir),
            member=group.node,
            members=_members(group),
            cluster=group.cluster_id,
            group=group.broker_name,
        )


def _members(group: BrokerConfig) -> list[str]:
    return list(group.ledger.peers or [group.node])


def _group_names(machine: BrokerConfig, without: Collection[str]) -> list[str]:
    """Return the cluster's groups, including those of `[[groups]]` that omit this machine."""
    names = [group.broker_name for group in machine.groups or machine.by_group()]
    return [name for name in names if name not in without] or fail("no group is left", USAGE)


def _groups(machine: BrokerConfig, names: Collection[str]) -> list[BrokerConfig]:
    return [group for group in machine.by_group() if group.broker_name in names]


def _missing(root: Path, names: Sequence[str]) -> list[str]:
    from dledger_py.backup.manifest import MANIFEST_NAME

    return [name for name in names if not (root / name / MANIFEST_NAME).exists()]


def _finish(
    root: Path,
    names: Sequence[str],
    documents: Sequence[dict[str, Any]],
    elsewhere: Sequence[str] = (),
    *,
    as_json: bool,
) -> None:
    """Report the result. The groups in `elsewhere` are left to other machines' daily backups."""
    missing = _missing(root, names)
    damaged = [document["identity"]["group"] for document in documents if not document["sound"]]
    if as_json:
        lacking = [*missing, *elsewhere]
        print_json({"sound": not (lacking or damaged), "missing": lacking, "groups": documents})
    if missing:
        fail(
            f"{root} lacks {', '.join(missing)}; complete it by running `dledger machine backup` "
            "with the same directory on a member's machine (see `dledger machine list`), or "
            "leave out a removed group with --without NAME",
            FAILED,
        )
    if damaged:
        fail(f"{root} has no sound backup of {', '.join(damaged)}", FAILED)
    if elsewhere:
        hint(
            f"{root} has only {', '.join(names)}; a restore also needs {', '.join(elsewhere)} from "
            "the backup of another machine"
        )
    elif not as_json:
        say(f"{root} has every broker group: {', '.join(names)}", style="green")
