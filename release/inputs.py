"""Decides which files a part's result depends on, and reduces them to a key.

Every file belongs to one area, and a file that no pattern names is an input of every part. Import
contracts in `pyproject.toml` keep the code of the other areas out of the servers and simulators.
"""

import hashlib
import os
import subprocess
from collections.abc import Collection, Mapping
from enum import Enum
from fnmatch import fnmatchcase
from pathlib import Path

from attrs import frozen


class Area(Enum):
    """A file belongs to the first area with a matching pattern. A `*` also matches slashes."""

    MANUAL = ("docs/*", "*.md", "tests/docs/test_*", "tests/style/*")
    SCHEDULING = (
        "release/inputs.py",
        "release/parts.py",
        "tests/release_check/*",
        ".ci/*",
        "tests/budget/costs.txt",
    )
    """These decide when a check runs. Its commands are part of its key."""
    SIMULATORS = ("chaos/sim/*", "tests/sim/*")
    CONSOLE = ("dledger_py/console/*", "tests/console/*")
    INTEGRATIONS = ("dledger_py/integrations/*", "tests/integrations/*", "examples/*")
    TESTS = ("tests/test_*.py", "tests/*/test_*.py", "tests/released/*")
    SUITES = ("tests/*/check_*.py",)
    MIGRATION = ("dledger_py/migration/*",)
    LOCAL_CLUSTERS = (
        *(
            f"dledger_py/{package}/*"
            for package in ("cli", "cluster", "dev", "embedded", "testing")
        ),
        *("tests/*", "bench/*", "deploy/*"),
    )
    """The code that starts and operates real servers."""
    CORE = ("*",)

    @classmethod
    def of(cls, name: str) -> Area:
        return next(area for area in cls if _matches(name, area.value))


Input = Area | str
"""A whole area, or a pattern for some files of any area."""


def is_input(name: str, area: Area, inputs: Collection[Input]) -> bool:
    patterns = [pattern for pattern in inputs if isinstance(pattern, str)]
    return area is Area.CORE or area in inputs or _matches(name, patterns)


def _matches(name: str, patterns: Collection[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


@frozen(kw_only=True)
class File:
    area: Area
    digest: str
    modified_ns: int


@frozen(kw_only=True)
class Tree:
    """The files of a checkout at one moment, including those that are not committed yet."""

    root: Path
    commit: str
    dirty: bool
    files: Mapping[str, File]

    @classmethod
    def read(cls, root: Path) -> Tree:
        def git(*arguments: str) -> str:
            return subprocess.check_output(["git", *arguments], cwd=root, text=True)

        listing = git("ls-files", "-z", "--cached", "--others", "--exclude-standard")
        names = [name for name in listing.split("\0") if name and os.path.lexists(root / name)]
        return cls(
            root=root,
            commit=git("rev-parse", "HEAD")[:12],
            dirty=bool(git("status", "--porcelain")),
            files={name: _read_file(root, name) for name in sorted(names)},
        )

    def key(self, inputs: Collection[Input], recipe: str) -> str:
        """Return a digest of the `recipe`, and of the names and contents of the inputs."""
        digests = [(name, file.digest) for name, file in self._select(inputs).items()]
        return hashlib.sha256(repr((recipe, digests)).encode()).hexdigest()[:16]

    def edited(self, inputs: Collection[Input]) -> list[str]:
        """Return the inputs that were written or deleted since, even if the edit was undone.

        New files do not count, because parts create temporary files in the checkout.
        """
        return [
            name
            for name, file in self._select(inputs).items()
            if not os.path.lexists(self.root / name)
            or (self.root / name).lstat().st_mtime_ns != file.modified_ns
        ]

    def _select(self, inputs: Collection[Input]) -> dict[str, File]:
        return {
            name: file for name, file in self.files.items() if is_input(name, file.area, inputs)
        }


def _read_file(root: Path, name: str) -> File:
    path = root / name
    modified_ns = path.lstat().st_mtime_ns
    if path.is_symlink():
        content = os.fsencode(path.readlink())
    else:
        content = path.read_bytes() if path.is_file() else b""  # Git also lists nested checkouts.
    mode = b"x" if os.access(path, os.X_OK) else b"-"
    digest = hashlib.sha256(mode + content).hexdigest()
    return File(area=Area.of(name), digest=digest, modified_ns=modified_ns)
