"""The options of a worker program, and the error that ends it."""

from collections.abc import Callable
from typing import Any, Final, Literal

from attrs import frozen

from dledger_py.values.cluster_urls import ClusterUrl
from dledger_py.worker import Worker

# These are the exit codes of the `dledger` command.
FAILED: Final = 1
USAGE: Final = 2
UNREACHABLE: Final = 3
INTERRUPTED: Final = 130


@frozen(kw_only=True)
class Options:
    """The command line of `dledger worker`. A child process receives a copy."""

    application: str
    name_servers: str | ClusterUrl
    credentials_file: str | None
    tls: str | None
    handlers: tuple[str, ...] = ()
    """The names of the handlers to run. Without any, all handlers run."""
    backend: Literal["asyncio", "trio"]
    processes: int
    reload: bool
    listen: tuple[str, int] | None
    log_level: str
    load: Callable[[Options], tuple[Worker, dict[str, Any]]]
    """Imports the application, and returns it with the arguments for `Worker.running`."""
    may_have_time_limit: bool = False
    """Whether even a single process needs a supervisor, which replaces it after a time-out."""

    @property
    def is_supervised(self) -> bool:
        """Whether the application runs in child processes."""
        return self.processes > 1 or self.reload or self.may_have_time_limit


class ProgramFailed(Exception):
    """A fatal error whose message explains the problem to the user."""

    def __init__(self, message: str, exit_code: int = FAILED) -> None:
        super().__init__(message, exit_code)  # Pickling rebuilds the error from these arguments.
        self.message = message
        self.exit_code = exit_code
