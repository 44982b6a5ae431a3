"""The client programs and their capabilities. chaos/apache/programs.py builds the main ones."""

import shutil
import sys
from collections.abc import Callable, Sequence
from enum import Enum
from functools import partial
from pathlib import Path

from attrs import evolve, field, frozen
from matrix import (
    FEATURES,
    GO,
    JAVA,
    JAVA_49,
    JAVA_55,
    JAVA_551,
    NODE,
    PYTHON,
    SCENARIOS,
    Client,
)

HERE = Path(__file__).parent
sys.path.append(str(HERE.resolve().parents[1]))  # The package `chaos` is not installed.

from chaos.apache.programs import BUILD, LAUNCHERS, call  # noqa: E402
from chaos.apache.programs import BuildFailed as BuildFailed  # noqa: E402
from toolchain import java, maven  # noqa: E402


class Transport(Enum):
    """The most secure transport that a client supports, and the servers' TLS mode for it."""

    VERIFIED = "TLS enforcing; the client verifies the certificate's chain, not its host name"
    UNVERIFIED = "TLS enforcing; the client CANNOT VERIFY the certificate"
    PLAIN = "TLS permissive; the client has NO TLS and speaks plain text"


@frozen(kw_only=True)
class Program:
    """The test program for one client.

    `command` receives the directory for the program's output. `creates_topics` is true if the
    client relies on the broker to create topics on first use. `gives_ids` is true if its messages
    have ids that let a broker detect duplicates.
    """

    client: Client
    tools: tuple[str, ...]
    build: Callable[[], None]
    command: Callable[[Path], Sequence[str]] = field(repr=False)
    creates_topics: bool = True
    gives_ids: bool = True
    transport: Transport = Transport.PLAIN
    unsigned_checks: tuple[str, ...] = ()
    """The checks in which the client ignores its credentials, so they need an unsecured cluster."""

    @property
    def name(self) -> str:
        return self.client.name

    @property
    def checks(self) -> list[str]:
        """The features that the program can test in its role `check`."""
        proofs = FEATURES.values()
        return [proof for proof in proofs if proof in self.client.proven and proof not in SCENARIOS]

    def tries(self, scenario: str, *, killed: bool) -> bool:
        client = self.client
        return scenario in client.proven and not (killed and scenario in client.undisturbed_only)

    @property
    def missing_tools(self) -> list[str]:
        return [tool for tool in self.tools if shutil.which(tool) is None]


def _build_go_snapshot() -> None:
    snapshot = ["-modfile", "snapshot.mod", "-tags", "snapshot"]
    call(["go", "build", *snapshot, "-o", str(BUILD / "go213" / "interop"), "."], HERE / "go")


def _build_mqadmin() -> None:
    maven.package(HERE / "mqadmin", BUILD / "mqadmin")


def _build_mqadmin_with(version: str) -> None:
    _build_mqadmin()
    maven.copy_dependencies(HERE / "mqadmin", _tool_jars(version), rocketmq_version=version)


def _tool_jars(version: str) -> Path:
    return BUILD / f"mqadmin-{version}"


def _mqadmin_command(folder: Path, jars: Path = BUILD / "mqadmin" / "lib") -> Sequence[str]:
    classpath = f"{BUILD / 'mqadmin' / 'mqadmin.jar'}:{jars}/*"
    properties = [f"-Drocketmq.log.root={folder}", f"-Duser.home={folder}"]
    properties.append(f"-Drocketmq.home.dir={folder}")  # It signs with the keys in conf/tools.yml.
    namesrv = "-Drocketmq.namesrv.addr=NAMESRV"  # This is filled in when the program starts.
    return [*java.JAVA, "-Xmx256m", *properties, namesrv, "-cp", classpath, "interop.MQAdmin"]


def _program(client: Client, **traits: object) -> Program:
    launcher = LAUNCHERS[client.name]
    return Program(
        client=client,
        tools=launcher.tools,
        build=launcher.build,
        command=launcher.command,
        **traits,
    )


PROGRAMS = (
    _program(JAVA, transport=Transport.VERIFIED),
    _program(JAVA_55, transport=Transport.VERIFIED),
    _program(JAVA_551, transport=Transport.VERIFIED),
    _program(JAVA_49, transport=Transport.VERIFIED),
    _program(GO, unsigned_checks=("topics",)),
    # ali-ons refuses to send to a topic without a route.
    _program(NODE, gives_ids=False, creates_topics=False),
    _program(PYTHON, gives_ids=False),  # The C++ client gives each retry a new id.
)

GO_SNAPSHOT = Program(
    client=evolve(GO, name="go213", title="Go 2.1.3, unreleased"),
    tools=("go",),
    transport=Transport.UNVERIFIED,
    build=_build_go_snapshot,
    unsigned_checks=("topics",),
    command=lambda folder: [str(BUILD / "go213" / "interop")],
)
"""The Go client for runs with TLS, which 2.1.2 does not support."""

TOOLS = {
    "java": Program(
        client=Client(name="mqadmin", title="mqadmin 5.3.3", proven=frozenset()),
        tools=("java", "mvn"),
        transport=Transport.VERIFIED,
        build=_build_mqadmin,
        command=_mqadmin_command,
    ),
    "java55": Program(
        client=Client(name="mqadmin55", title="mqadmin 5.5.0", proven=frozenset()),
        tools=("java", "mvn"),
        transport=Transport.VERIFIED,
        build=partial(_build_mqadmin_with, "5.5.0"),
        command=partial(_mqadmin_command, jars=_tool_jars("5.5.0")),
    ),
}
"""The versions of Apache's mqadmin, keyed by the client program with the same version."""
