"""Lets a command continue without some broker groups, and makes it name them and fail."""

from collections.abc import Callable
from functools import wraps
from typing import Any

from dledger_py.admin import GroupsMissing, UnknownName
from dledger_py.admin.requests import missing_groups
from dledger_py.cli.terminal.exits import UNREACHABLE, fail
from dledger_py.cli.terminal.output import hint
from dledger_py.client.errors import NoRoute


def naming_missing_groups(command: Callable[..., None]) -> Callable[..., None]:
    """Decorate a command that connects to a cluster. See `admin.requests.missing_groups`."""

    @wraps(command)
    def run(*arguments: Any, **options: Any) -> None:
        with missing_groups.partial_results() as missing:
            try:
                command(*arguments, **options)
            except GroupsMissing as error:
                missing_groups.report_missing(error.groups)
                fail(missing_groups.describe_missing(missing), UNREACHABLE)
            except (UnknownName, NoRoute) as error:
                if not missing:
                    raise
                hint(missing_groups.qualified(error.args[0]))
            except BaseException:
                if missing:
                    hint(missing_groups.describe_missing(missing))
                raise
        if missing:
            fail(f"this is incomplete: {missing_groups.describe_missing(missing)}", UNREACHABLE)

    return run
