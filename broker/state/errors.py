"""The errors raised when a committed entry cannot be applied or a snapshot cannot be restored.

A member that cannot apply an entry must stop, because its state would otherwise diverge from the
other members' state. These errors are raised before any state is changed.
"""


class CannotApply(Exception):
    """Fatal: the entry is committed, but this build cannot apply it."""


class UnknownCommand(CannotApply):
    """Fatal: the command was written by a newer build. Upgrade this member."""

    def __init__(self, tag: int, version: int) -> None:
        super().__init__(f"unknown command (tag {tag}, version {version})")


class UnknownLevel(CannotApply):
    """Fatal: the feature level requires a newer build. Upgrade this member."""

    def __init__(self, level: int) -> None:
        super().__init__(f"unsupported feature level {level}")


class MalformedCommand(CannotApply):
    """Fatal: the payload is invalid. Either the log is corrupt or the proposer has a bug."""


class SnapshotRefused(Exception):
    """Raised when this build cannot restore the snapshot.

    The caller can restore an older snapshot, fetch one from another member, or replay the log from
    its beginning.
    """
