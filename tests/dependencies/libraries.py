"""The libraries that an application installs with this package, and the tests that exercise them.

The versions come from `pyproject.toml`.
"""

import tomllib
from collections.abc import Iterable
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
EXTRAS = (
    *("celery", "compression", "django", "integrations", "migration"),
    *("reload", "s3", "sqlalchemy", "test"),
)

_EVENT_LOOPS = (
    "client/test_quickstart.py",
    "client/test_sync.py",
    "client/transport/test_connection.py",
    "client/transport/test_tls.py",
    "runtime/test_reactor.py",
    "test_library_checks.py",
    "worker/test_cancellation.py",
    "worker/test_threads.py",
)
_CELERY = ("integrations/test_celery.py", "integrations/test_kombu_arguments.py")
_CONSOLE = ("console/test_changes.py", "console/test_pages.py", "console/test_sign_in.py")
_COMMANDS = ("cli/test_admin_commands.py", "cli/test_dledger.py", "cli/test_typed_values.py")
_DJANGO = tuple(
    f"integrations/django/test_{name}.py" for name in ("calls", "command", "connections", "sending")
)
_EXAMPLES = ("integrations/check_examples.py",)
_FIXTURES = ("testing/test_plugin.py",)
_FORMATS = ("broker/state/test_codec.py", "ledger/test_fetch_frames.py")

TESTS = {
    "anyio": _EVENT_LOOPS,
    "asgiref": _DJANGO,
    "attrs": ("runtime/test_settings.py",),
    "billiard": _CELERY,
    "cattrs": ("runtime/test_settings.py",),
    "cbor2": _FORMATS,
    "celery": _CELERY,
    "click": (*_COMMANDS, "cli/test_shell.py", "worker/test_command.py"),
    "crc32c": _FORMATS,
    "cronsim": ("worker/test_schedules.py",),
    "cryptography": ("access/test_authority.py", "access/test_cluster.py", "runtime/test_tls.py"),
    "django": _DJANGO,
    "fastapi": _EXAMPLES,
    "flask": _EXAMPLES,
    "h11": ("monitoring/test_endpoint.py",),
    "hpack": ("grpc/test_calls.py", "grpc/test_header_decoder.py"),
    "hypercorn": _CONSOLE,
    "javaproperties": ("readers/test_java_properties.py",),
    "jinja2": (*_CONSOLE, "cli/test_machine_files.py"),
    "kombu": _CELERY,
    "lark": ("broker/filters/test_filters.py",),
    "lz4": ("remoting/test_compression.py",),
    "msgspec": (*_FORMATS, "client/test_bodies.py"),
    "obstore": ("storage/test_conditional_writes.py", "storage/test_s3_store.py"),
    "prometheus-client": ("monitoring/test_client.py", "monitoring/test_endpoint.py"),
    "protobuf": ("proxy/test_receives.py", "proxy/test_sends.py", "proxy/test_telemetry.py"),
    "psycopg": ("integrations/check_notes.py",),
    "pytest": _FIXTURES,
    "pytest-trio": _FIXTURES,
    "pyyaml": ("admin/test_plain_acl.py",),
    "rich": (*_COMMANDS, "cli/test_progress.py"),
    "rocksdict": ("migration/test_metadata.py",),
    "sniffio": ("worker/test_threads.py",),
    "sqlalchemy": ("tasks/test_sqlalchemy.py",),
    "starlette": (*_CONSOLE, *_EXAMPLES),
    "structlog": ("runtime/test_logs.py", "runtime/test_process.py"),
    "tomlkit": ("machine/test_setup.py",),
    "trio": _EVENT_LOOPS,
    "tzdata": ("worker/test_schedules.py",),
    "uvicorn": _EXAMPLES,
    "watchfiles": ("integrations/check_worker_command.py",),
    "zlib-ng": ("client/test_bodies.py",),
}
"""The files in `tests/` for each library."""


def requirements(extras: Iterable[str] = EXTRAS) -> dict[str, Requirement]:
    """Return the required dependencies and those of the *extras*, by their names."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lines = [line for extra in extras for line in project["optional-dependencies"][extra]]
    parsed = map(Requirement, project["dependencies"] + lines)
    return {entry.name: entry for entry in parsed if entry.name != project["name"]}


def lowest(requirement: Requirement) -> str:
    """Return the constraint that selects the minimum version."""
    (minimum,) = (bound.version for bound in requirement.specifier if bound.operator == ">=")
    marker = f"; {requirement.marker}" if requirement.marker else ""
    return f"{requirement.name}=={minimum}{marker}"
