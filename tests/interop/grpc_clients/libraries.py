"""Describes how each client library's program is built and started, and its limitations."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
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

NOT_TRIED = {"go": "there is no program for rocketmq-clients/golang/v5"}

OLDEST = {"java": "java500", "python": "python501"}
"""The oldest release of each library that has more than one."""

ONE_ADDRESS = {"node"}
"""The clients that do not accept a list of addresses."""

CANNOT = {("python", "check-back"): "it reopens Telemetry only after up to 5 minutes"}
"""The reason why a check cannot pass after the client's server is killed, by client and check."""

LACKS = {
    ("python501", "push"): "no push consumers",
    **{
        ("node", f"lite-{check}"): "no lite simple consumers"
        for check in ("simple", "blocked", "shared-simple", "exclusive-simple")
    },
}
"""The features that a library does not have, by client and check."""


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
