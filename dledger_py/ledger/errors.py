"""The ledger's exceptions, grouped by what they mean to the caller.

- *Refused*: the operation did not happen and never will. The caller may retry it, possibly on
  another member.
- *Indefinite*: the operation may or may not have happened. Retry it only if duplicates can be
  detected.
- *Fatal*: the process, or at least this ledger, must stop. These errors are subclasses of
  `dledger_py.actors.FailStop`.
"""

from dledger_py.actors import FailStop, fail_stop_in
from dledger_py.storage import Corrupt


class LedgerError(Exception):
    """The base class for errors from proposals, read barriers and other ledger requests.

    Every such error is either `Refused` or `Indefinite`.
    """


class Refused(LedgerError):
    """The request was refused. It had no effect and never will, so it is safe to retry."""


class NotLeader(Refused):
    """The request was refused because this member is not the leader.

    The `leader` attribute is the id of the member to try instead, or None if no leader is known.
    """

    def __init__(self, leader: str | None) -> None:
        super().__init__(f"this member is not the leader; the leader is {leader or 'not known'}")
        self.leader = leader


class Busy(Refused):
    """The proposal was refused because too much data is waiting to be committed.

    Retry it after a short delay. The limit is `LedgerConfig.uncommitted_max_bytes`.
    """


class TooLarge(Refused, ValueError):
    """The proposal was refused because it is larger than `LedgerConfig.payload_max_bytes`."""

    def __init__(self, size: int, largest: int) -> None:
        super().__init__(f"the payload is too large: {size} bytes (the limit is {largest})")


class TransferFailed(Refused):
    """The leadership transfer was refused or aborted, and the target did not become the leader.

    No log entry was affected.
    """


class ChangeRefused(Refused):
    """The membership change was refused, and the membership is unchanged.

    The `passing` attribute is true if the cause is temporary, so that a retry may succeed.
    """

    def __init__(self, reason: str, *, passing: bool = False) -> None:
        super().__init__(reason)
        self.passing = passing


class Indefinite(LedgerError):
    """The outcome of the request is indefinite: its entry may or may not be committed.

    The member appended the entry, and then lost leadership or stopped. Retry the request only if
    the state machine can detect duplicates.
    """


class Reopen(FailStop):
    """A fatal error that can be resolved by reopening the data directory.

    Reopening repairs the directory with data from the other members. A state machine cannot undo
    the commands that it has applied, so the application must either run a new ledger with a new
    state machine, or exit and be restarted.
    """

    is_recoverable = True


class FellBehind(Reopen):
    """The leader has trimmed or lost entries of this member, so its log must be copied."""


class MemberRejected(FailStop):
    """A fatal conflict between this member and its group, which an operator must resolve.

    If `permanent` is true, the error is recorded in the data directory, so that the next startup
    also fails.
    """

    exit_code = 78  # EX_CONFIG

    def __init__(self, message: str, *, permanent: bool) -> None:
        super().__init__(message)
        self.permanent = permanent


def as_fail_stop(error: BaseException, message: str) -> FailStop:
    """Return the FailStop to raise for `error`, which may be an exception group.

    If `error` is or contains a FailStop, return that FailStop. If `error` reports corrupt files,
    return `Reopen`, because reopening may repair them. Otherwise return a plain FailStop with
    `message`.
    """
    fail_stop = fail_stop_in(error)
    if fail_stop is not None:
        return fail_stop
    is_corruption = isinstance(error, Corrupt) or (
        isinstance(error, BaseExceptionGroup) and error.subgroup(Corrupt) is not None
    )
    return Reopen(message) if is_corruption else FailStop(message)
