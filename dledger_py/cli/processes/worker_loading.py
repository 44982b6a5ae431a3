"""Loads the application of `dledger worker` in each process, and sets up a Django project.

Invariant: Django is imported only if the environment names its settings, or by the application.
"""

import logging
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from typing import Any, Final

from dledger_py.library_checks import UnsupportedVersion
from dledger_py.worker import Worker
from dledger_py.worker.process.loading import load_application
from dledger_py.worker.process.logs import format_traceback, logger
from dledger_py.worker.process.options import USAGE, Options, ProgramFailed
from dledger_py.worker.signatures import is_async

SETTINGS_VARIABLE: Final = "DJANGO_SETTINGS_MODULE"


def load(options: Options, *, has_address: bool) -> tuple[Worker, dict[str, Any]]:
    """Return the application and the arguments for `Worker.running`. **Raises** ProgramFailed.

    *has_address* says whether the name servers were given on the command line, in which case they
    take precedence over Django's settings.
    """
    if (settings := os.environ.get(SETTINGS_VARIABLE)) and find_spec("django"):
        _set_up_django(settings)
    app = _import_application(options.application)
    given: dict[str, Any] = {"credentials_file": options.credentials_file, "tls": options.tls}
    if not _is_django_ready():  # The application may also have called `django.setup` itself.
        return app, {"name_servers": options.name_servers, **given}

    if has_address:
        given["name_servers"] = options.name_servers
    with _explaining_errors():
        from dledger_py.integrations.django import prepare_worker, project

        connection = project.choose_connection(given, options.name_servers)
        prepare_worker(app)
        project.check()
    # Django gives its loggers a level, so --log-level would not hide the two lines of each task.
    task_log = logging.getLogger("django.tasks")
    level = logging.getLevelNamesMapping()[options.log_level.upper()]
    task_log.setLevel(task_log.level or max(task_log.getEffectiveLevel(), level))
    functions = [handler.function for handler in app.handlers if handler.kind != "timer"]
    if options.backend == "trio" and any(map(is_async, functions)):
        logger.warning(
            "async handlers cannot use Django's ORM under Trio; use plain handlers for the "
            "database, or --backend asyncio"
        )
    return app, connection


def _set_up_django(settings: str) -> None:
    import django

    sys.path.insert(0, os.getcwd())
    with _explaining_errors():
        try:
            django.setup()
        except ModuleNotFoundError as error:
            if not f"{settings}.".startswith(f"{error.name}."):
                raise
            raise ProgramFailed(
                f"{SETTINGS_VARIABLE} is {settings!r}, but there is no module {error.name!r} in "
                f"{os.getcwd()} or on Python's path",
                USAGE,
            ) from None
    # By default, a LOGGING setting disables the loggers that exist, which include the worker's.
    for name, existing in logging.root.manager.loggerDict.copy().items():
        if name.startswith("dledger_py") and isinstance(existing, logging.Logger):
            existing.disabled = False


def _import_application(name: str) -> Worker:
    try:
        return load_application(name)
    except ProgramFailed as failure:
        is_from_django = type(failure.__context__).__module__ == "django.core.exceptions"
        if not is_from_django or _is_django_ready():
            raise
        raise ProgramFailed(
            f"{name} uses Django, which has not been set up; name the project's settings, as in "
            f"`{SETTINGS_VARIABLE}=mysite.settings dledger worker {name}`",
            USAGE,
        ) from None


def _is_django_ready() -> bool:
    return "django.apps" in sys.modules and bool(sys.modules["django.apps"].apps.ready)


@contextmanager
def _explaining_errors() -> Iterator[None]:
    from django.core.management import CommandError

    try:
        yield
    except ProgramFailed:
        raise
    except (CommandError, UnsupportedVersion) as error:  # The former reports the system checks.
        raise ProgramFailed(str(error).rstrip()) from None
    except Exception as error:
        raise ProgramFailed(f"cannot set up Django:\n{format_traceback(error)}") from None
