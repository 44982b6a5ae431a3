"""Builds and starts the test programs that use Apache's clients.

The source code is in tests/interop. The README in that directory describes the programs' arguments
and output.
"""

import shutil
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from attrs import frozen

from toolchain import maven
from toolchain.builds import BuildFailed as BuildFailed
from toolchain.builds import call as call
from toolchain.java import JAVA

SOURCES: Final = Path(__file__).resolve().parents[2] / "tests" / "interop"
BUILD: Final = SOURCES / ".build"


@frozen(kw_only=True)
class Launcher:
    """Builds and starts a client's program. `command` receives the client's output directory."""

    tools: tuple[str, ...]
    build: Callable[[], None]
    command: Callable[[Path], Sequence[str]]


def build(client: str) -> None:
    """Build a client's program.

    **Raises** BuildFailed if a tool is missing or fails.
    """
    launcher = {**LAUNCHERS, **DRIVERS}[client]
    if missing := [tool for tool in launcher.tools if shutil.which(tool) is None]:
        raise BuildFailed(
            f"cannot build the {client} client: {' and '.join(missing)} not found in PATH"
        )
    launcher.build()


def _build_go() -> None:
    target = BUILD / "go" / "interop"
    call(["go", "build", "-o", str(target), "."], SOURCES / "go")


def _build_java() -> None:
    maven.package(SOURCES / "java", BUILD / "java")


def _build_java_with(version: str) -> None:
    """Build the Java program, and download the given version of the client library."""
    _build_java()
    maven.copy_dependencies(SOURCES / "java", _jars(version), rocketmq_version=version)


def _jars(version: str) -> Path:
    return BUILD / f"java-{version}"


def _build_node() -> None:
    """Build in a copy of the sources, because npm installs packages next to the program."""
    target = BUILD / "node"
    target.mkdir(parents=True, exist_ok=True)
    for name in ("interop.js", "features.js", "package.json", "package-lock.json"):
        shutil.copy(SOURCES / "node" / name, target / name)
    call(["npm", "ci", "--no-audit", "--no-fund"], target)


def _build_python() -> None:
    target = BUILD / "python"
    if not (target / "bin" / "pip").exists():
        call(["python3", "-m", "venv", str(target)], SOURCES)
    pip = [str(target / "bin" / "pip"), "install", "--quiet"]
    call([*pip, "-r", str(SOURCES / "python" / "requirements.txt")], SOURCES)


def _java_command(folder: Path, jars: Path = BUILD / "java" / "lib") -> Sequence[str]:
    classpath = f"{BUILD / 'java' / 'interop.jar'}:{jars}/*"
    # The client writes files to its log directory and to the home directory.
    properties = [f"-Drocketmq.log.root={folder}", f"-Duser.home={folder}"]
    return [*JAVA, "-Xmx128m", *properties, "-cp", classpath, "interop.Interop"]


def _build_grpc_java() -> None:
    shutil.rmtree(BUILD / "grpc-java" / "lib", ignore_errors=True)  # Remove other versions' jars.
    maven.package(SOURCES / "grpc_clients" / "java")


def _driver_command(jar: Path, folder: Path) -> Sequence[str]:
    properties = [f"-Drocketmq.log.root={folder}", f"-Duser.home={folder}"]
    return [*JAVA, "-Xmx384m", *properties, "-cp", f"{jar}:{jar.parent}/lib/*", "interop.Driver"]


def _java_with(version: str) -> Launcher:
    return Launcher(
        tools=("java", "mvn"),
        build=partial(_build_java_with, version),
        command=partial(_java_command, jars=_jars(version)),
    )


LAUNCHERS: Final[Mapping[str, Launcher]] = {
    "java": Launcher(tools=("java", "mvn"), build=_build_java, command=_java_command),
    "java55": _java_with("5.5.0"),
    "java551": _java_with("5.5.1"),
    "java49": _java_with("4.9.8"),
    "go": Launcher(
        tools=("go",), build=_build_go, command=lambda folder: [str(BUILD / "go" / "interop")]
    ),
    "node": Launcher(
        tools=("node", "npm"),
        build=_build_node,
        command=lambda folder: ["node", str(BUILD / "node" / "interop.js")],
    ),
    "python": Launcher(
        tools=("python3",),
        build=_build_python,
        command=lambda folder: [
            str(BUILD / "python" / "bin" / "python"),
            str(SOURCES / "python" / "interop.py"),
        ],
    ),
}
"""The launcher for each client. `java` is version 5.3.3, and `python` is the Python binding for the
C++ client.
"""

DRIVERS: Final[Mapping[str, Launcher]] = {
    "remoting": Launcher(
        tools=("java", "mvn"),
        build=_build_java,
        command=partial(_driver_command, BUILD / "java" / "interop.jar"),
    ),
    "grpc": Launcher(
        tools=("java", "mvn"),
        build=_build_grpc_java,
        command=partial(_driver_command, BUILD / "grpc-java" / "driver.jar"),
    ),
}
"""The Java programs that `chaos.apache.driver` controls, by protocol."""
