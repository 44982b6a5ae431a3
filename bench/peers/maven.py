"""Fetches the jars of a Java system and all their dependencies."""

from collections.abc import Iterable
from pathlib import Path

import trio

from bench.errors import PeerMissing
from bench.peers.peer import require_tool
from toolchain import maven
from toolchain.builds import BuildFailed


async def fetch_jars(artifacts: Iterable[str], directory: Path, *, system: str) -> None:
    """Fetch the artifacts, given as `group:name:version`, unless they are already in `directory`.

    **Raises** PeerMissing if Maven is not installed or fails.
    """
    marker_file = directory / "complete"
    if marker_file.exists():
        return
    require_tool(maven.PROGRAM, install=f"apt install maven (once, to fetch {system})")
    await trio.Path(directory).mkdir(parents=True, exist_ok=True)
    (directory / "pom.xml").write_text(_pom(artifacts))
    try:
        await trio.to_thread.run_sync(maven.copy_dependencies, directory, directory)
    except BuildFailed as error:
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
