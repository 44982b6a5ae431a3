"""The exit codes, and the mapping from errors to exit codes.

Scripts rely on these codes, so they are part of the command's interface.

    0    Success.
    1    The operation was rejected or failed, and had no effect.
    2    The command line is invalid.
    3    A server is unreachable, the cluster is not running, or a broker group was left out.
    4    No response arrived or the leader changed, so the operation may have taken effect.
    130  The command was interrupted.

The exit codes of the servers (70 for a fatal error, 78 for invalid settings) are passed through.
"""

import sys
from typing import NoReturn

from dledger_py.values.cluster_urls import hide_secrets

DONE = 0
FAILED = 1
USAGE = 2
UNREACHABLE = 3
UNCERTAIN = 4
INTERRUPTED = 130


def describe(error: BaseException) -> tuple[int, str] | None:
    """Return the exit code and message for an expected error, or None if the error is a bug.

    Only error classes from loaded modules are checked, since no other module can have raised the
    error.
    """
    client = sys.modules.get("dledger_py.client.errors")
    if client is not None and isinstance(error, client.ClientError):
        from dledger_py.admin.requests.leader_changes import is_outcome_unknown

        message = str(error)
        if isinstance(error, client.Unreachable):
            return UNREACHABLE, message
        if isinstance(error, client.Indefinite):
            is_explained = isinstance(error, client.SendUncertain | client.CommitUncertain)
            if not is_explained:
                message += "; the operation may still have taken effect"
            return UNCERTAIN, message
        return (UNCERTAIN if is_outcome_unknown(error) else FAILED), message
    cluster = sys.modules.get("dledger_py.cluster.errors")
    if cluster is not None and isinstance(error, cluster.ClusterError):
        is_not_running = isinstance(error, cluster.NotRunning)
        return (UNREACHABLE if is_not_running else FAILED), str(error)
    migration = sys.modules.get("dledger_py.migration.errors")
    if migration is not None and isinstance(error, migration.MigrationRefused):
        return FAILED, str(error)
    if isinstance(error, OSError) and error.filename is not None:
        return FAILED, f"{error.filename}: {error.strerror}"
    return None


def fail(message: str, code: int = FAILED) -> NoReturn:
    """Print the message to standard error, without the secret of any URL, and exit with *code*."""
    print(f"dledger: {hide_secrets(message)}", file=sys.stderr)
    sys.exit(code)
