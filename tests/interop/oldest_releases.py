"""The oldest release of each remoting client. These are tested only for sending and consuming."""

import shutil
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from matrix import STEADY, Client
from programs import BUILD, Program, call

from toolchain import maven
from toolchain.java import JAVA

SOURCES = Path(__file__).parent / "oldest"
JAVA_FIRST = "4.0.0-incubating"
PYTHON = BUILD / "oldest-python" / "bin" / "python"


def _build_java() -> None:
    maven.package(SOURCES / "java")


def _build_first_java() -> None:
    _build_java()
    maven.copy_dependencies(
        SOURCES / "java", BUILD / "oldest-java" / JAVA_FIRST, rocketmq_version=JAVA_FIRST
    )


def _java_command(folder: Path, jars: str) -> Sequence[str]:
    classpath = f"{BUILD}/oldest-java/oldest.jar:{BUILD}/oldest-java/{jars}/*"
    for_old_netty = "--add-opens=java.base/java.nio=ALL-UNNAMED"
    options = ["-Xmx128m", for_old_netty, f"-Duser.home={folder}"]
    return [*JAVA, *options, "-cp", classpath, "interop.Oldest"]


def _build_go() -> None:
    call(["go", "build", "-o", str(BUILD / "oldest-go" / "oldest"), "."], SOURCES / "go")


def _build_node() -> None:
    shutil.copytree(SOURCES / "node", BUILD / "oldest-node", dirs_exist_ok=True)
    call(["npm", "ci", "--no-audit", "--no-fund", "--ignore-scripts"], BUILD / "oldest-node")


def _build_python() -> None:
    if not PYTHON.exists():
        call(["python3", "-m", "venv", str(PYTHON.parents[1])], SOURCES)
    call([str(PYTHON), "-m", "pip", "install", "-q", "-r", "requirements.txt"], SOURCES / "python")


def _client(name: str, title: str) -> Client:
    return Client(name=name, title=title, proven=frozenset({STEADY}))


JAVA_40 = Program(
    client=_client("java40", f"Java {JAVA_FIRST}"),
    tools=("java", "mvn"),
    build=_build_first_java,
    command=partial(_java_command, jars=JAVA_FIRST),
)
JAVA_44 = Program(
    client=_client("java44", "Java 4.4.0"),
    tools=("java", "mvn"),
    build=_build_java,
    command=partial(_java_command, jars="lib"),
)
GO_200 = Program(
    client=_client("go200", "Go 2.0.0"),
    tools=("go",),
    build=_build_go,
    command=lambda folder: [str(BUILD / "oldest-go" / "oldest")],
)
NODE_204 = Program(
    client=_client("node204", "ali-ons 2.0.4"),
    tools=("node", "npm"),
    build=_build_node,
    command=lambda folder: ["node", str(BUILD / "oldest-node" / "oldest.js")],
    gives_ids=False,
    creates_topics=False,
)
PYTHON_0315 = Program(
    client=_client("python0315", "C++ (Python 0.3.15)"),
    tools=("python3",),
    build=_build_python,
    command=lambda folder: [str(PYTHON), str(SOURCES.parent / "python" / "interop.py")],
)
"""Earlier releases often hang when they connect on a busy machine, with any server."""


def oldest_of(clients: Sequence[str], *, secure: bool) -> list[Program]:
    """Return the oldest releases of these clients. Java cannot sign requests before 4.4.0."""
    programs = {
        "java": JAVA_44 if secure else JAVA_40,
        "go": GO_200,
        "node": NODE_204,
        "python": PYTHON_0315,
    }
    return [program for client, program in programs.items() if client in clients]
