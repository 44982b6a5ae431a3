"""Fetches the jars of a Java system and all their dependencies."""

from collections.abc import Iterable
from pathlib import Path

import trio

from bench.peers.children import run_tool
from bench.peers.peer import PeerFailed, PeerMissing, require_tool

FETCH_TIMEOUT_S = 600.0


async def fetch_jars(artifacts: Iterable[str], directory: Path, *, system: str) -> None:
    """Fetch the artifacts, given as `group:name:version`, unless they are already in `directory`.

    **Raises** PeerMissing if Maven is not installed or fails.
    """
    marker_file = directory / "complete"
    if marker_file.exists():
        return
    mvn = require_tool("mvn", install=f"apt install maven (once, to fetch {system})")
    await trio.Path(directory).mkdir(parents=True, exist_ok=True)
    pom = directory / "pom.xml"
    pom.write_text(_pom(artifacts))
    command = [mvn, "--quiet", "--batch-mode", "--file", str(pom)]
    command += ["dependency:copy-dependencies", f"-DoutputDirectory={directory}"]
    try:
        await run_tool(command, timeout_s=FETCH_TIMEOUT_S)
    except PeerFailed as error:
        raise PeerMissing(f"cannot fetch {system}: {error}") from error
    marker_file.touch()


def _pom(artifacts: Iterable[str]) -> str:
    dependencies = "".join(
        f"<dependency><groupId>{group}</groupId><artifactId>{name}</artifactId>"
        f"<version>{version}</version></dependency>"
        for group, name, version in (artifact.split(":") for artifact in artifacts)
    )
    return (
        '<project xmlns="http://maven.apache.org/POM/4.0.0"><modelVersion>4.0.0</modelVersion>'
        "<groupId>bench</groupId><artifactId>peer</artifactId><version>1</version>"
        f"<dependencies>{dependencies}</dependencies></project>\n"
    )
