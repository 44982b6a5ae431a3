"""The errors of local clusters. Their messages explain what the user can do."""


class ClusterError(Exception):
    """An operation on a local cluster was rejected or failed.

    The `hint` attribute contains advice for the user, and may be empty.
    """

    def __init__(self, message: str, *, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint

    def __str__(self) -> str:
        message = str(self.args[0])
        return f"{message}\n{self.hint}" if self.hint else message


class PortTaken(ClusterError):
    """Another process is listening on a port that the cluster needs."""


class AlreadyRunning(ClusterError):
    """Another process is already running a cluster in this directory."""


class NotRunning(ClusterError):
    """The cluster or the requested server is not running."""


class ServerFailed(ClusterError):
    """A server process exited, or did not become ready in time."""


class NoLeader(ClusterError):
    """No leader was elected and registered with the name server before the timeout."""
