"""Describes how each client library's program is built and started, and its limitations."""

import shutil
from collections.abc import Sequence
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path

from matrix import Client
from programs import BUILD, Program, call

from chaos.apache.programs import DRIVERS
from toolchain import maven
from toolchain.java import JAVA

HERE = Path(__file__).parent
PYTHON = BUILD / "grpc-python" / "bin" / "python"
"""The interpreter of a separate environment, needed because the remoting client's module is also
called `rocketmq`.
"""

OLDEST_PYTHON = BUILD / "grpc-python-oldest" / "bin" / "python"
OLDEST_JAVA = "5.0.0"

RAW_CALLS = (str(PYTHON), str(HERE / "python" / "raw_calls.py"))

OLDEST = {"java": "java500", "python": "python501"}
"""The oldest release of each library that has more than one."""

ONE_ADDRESS = {"node"}
"""The clients that do not accept a list of addresses."""

USES_DEAD_ADDRESSES = {"rust"}
"""The clients that distribute their calls over all addresses, even if one of them is down."""

HIDES_PRIORITY = {"go"}
"""The clients that do not report the priority of a received message."""

CANNOT = {
    "python": {"check-back": "it reopens Telemetry only after up to 5 minutes"},
    "go": {"check-back": "it reopens Telemetry only after up to 5 minutes"},
    "rust": {
        "check-back": "it never reopens Telemetry",
        "transactions": "it cannot repeat a failed commit",
    },
}
"""The reason why a check cannot pass after the client's server is killed, by client and check."""

_NO_BATCHES = {"batch": "no batches"}
_NO_LITE_SIMPLE = {"lite-*simple lite-blocked": "no lite simple consumers"}
LACKS = {
    "java": _NO_BATCHES,
    "python": _NO_BATCHES | {"lite-suspend": "no suspension"},
    "node": _NO_BATCHES | _NO_LITE_SIMPLE,
    "go": _NO_BATCHES | _NO_LITE_SIMPLE,
    "rust": {
        "lite-*": "no lite topics",
        "priority-*": "no priorities",
        "*push *-retry *-backlog *dead-letters": "no push consumers",
        "invisible": "no change of the invisible time",
        "recall": "no recall",
    },
    "python501": {"push": "no push consumers"},
}
"""The features that a library does not have, by client and by patterns of check names."""


def obstacle(client: str, check: str, *, loses_server: bool) -> str | None:
    """Return the reason why the client cannot run the check, if there is one."""
    reasons = LACKS.get(client, {}) | (CANNOT.get(client, {}) if loses_server else {})
    for patterns, reason in reasons.items():
        if any(fnmatchcase(check, pattern) for pattern in patterns.split()):
            return reason
    return None


def _build_oldest_java() -> None:
    """Build the same program for use with the oldest release of the client."""
    DRIVERS["grpc"].build()
    maven.copy_dependencies(
        HERE / "java", BUILD / "grpc-java" / OLDEST_JAVA, rocketmq_version=OLDEST_JAVA
    )


def _java_command(folder: Path, library: str = "lib") -> Sequence[str]:
    jars = f"{BUILD}/grpc-java/driver.jar:{BUILD}/grpc-java/{library}/*"
    options = ["-Xmx384m", f"-Duser.home={folder}"]
    return [*JAVA, *options, "-cp", jars, "interop.Driver"]


def _build_python(python: Path = PYTHON, requirements: str = "requirements.txt") -> None:
    if not python.exists():
        call(["python3", "-m", "venv", str(python.parents[1])], HERE)
    call([str(python), "-m", "pip", "install", "-q", "-r", requirements], HERE / "python")


def _build_node() -> None:
    shutil.copytree(HERE / "node", BUILD / "grpc-node", dirs_exist_ok=True)
    call(["npm", "ci", "--no-audit", "--no-fund", "--ignore-scripts"], BUILD / "grpc-node")


def _build_go() -> None:
    call(["go", "build", "-o", str(BUILD / "grpc-go" / "driver"), "."], HERE / "go")


def _build_rust() -> None:
    call(["cargo", "build", "--locked", "--target-dir", str(BUILD / "grpc-rust")], HERE / "rust")


def _client(name: str, title: str) -> Client:
    return Client(name=name, title=title, proven=frozenset())


LIBRARIES = {
    "java": Program(
        client=_client("java", "rocketmq-client-java"),
        tools=("java", "mvn"),
        build=DRIVERS["grpc"].build,
        command=_java_command,
    ),
    "python": Program(
        client=_client("python", "rocketmq-python-client"),
        tools=("python3",),
        build=_build_python,
        command=lambda folder: [str(PYTHON), str(HERE / "python" / "driver.py")],
    ),
    "node": Program(
        client=_client("node", "rocketmq-client-nodejs"),
        tools=("node", "npm"),
        build=_build_node,
        command=lambda folder: ["node", str(BUILD / "grpc-node" / "driver.js")],
    ),
    "go": Program(
        client=_client("go", "rocketmq-clients/golang"),
        tools=("go",),
        build=_build_go,
        command=lambda folder: [str(BUILD / "grpc-go" / "driver")],
    ),
    "rust": Program(
        client=_client("rust", "the crate rocketmq"),
        tools=("cargo", "cc"),
        build=_build_rust,
        command=lambda folder: [str(BUILD / "grpc-rust" / "debug" / "driver")],
    ),
    "java500": Program(
        client=_client("java500", f"rocketmq-client-java {OLDEST_JAVA}"),
        tools=("java", "mvn"),
        build=_build_oldest_java,
        command=partial(_java_command, library=OLDEST_JAVA),
    ),
    "python501": Program(
        client=_client("python501", "rocketmq-python-client 5.0.1"),
        tools=("python3",),
        build=partial(_build_python, OLDEST_PYTHON, "requirements-oldest.txt"),
        command=lambda folder: [str(OLDEST_PYTHON), str(HERE / "python" / "driver.py")],
    ),
}
