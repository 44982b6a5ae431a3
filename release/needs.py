"""The programs and privileges that the parts need, and how to install them.

Commands run in the root of the checkout, with the virtual environment's directory in `$BIN`.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from attrs import evolve, frozen

TOOLS: Final = Path("build/tools")
"""Each conda-forge environment is a subdirectory of this one."""


@frozen(kw_only=True)
class Need:
    """Something that a part cannot run without. `probe` and `install` are shell commands."""

    name: str
    probe: str | None
    """It succeeds if the need is met. Without a probe, `install` runs once in every run."""
    install: str | None = None
    installer: Need | None = None
    """What `install` itself needs."""


def provide(need: Need, succeeds: Callable[[str], bool]) -> str | None:
    """Install what is missing. If that is impossible, say what the user has to do."""
    if need.probe is not None and succeeds(need.probe):
        return None
    if need.install is None:
        return f"needs {need.name}"
    if need.installer is not None and (obstacle := provide(need.installer, succeeds)):
        return f"needs {need.name}; run `{need.install}`, which {obstacle}"
    if succeeds(need.install) and (need.probe is None or succeeds(need.probe)):
        return None
    return f"needs {need.name}, but `{need.install}` did not provide it"


def tool_directories(root: Path) -> list[str]:
    """Return the directories of the programs from conda-forge, to be appended to `PATH`."""
    return [os.fspath(path) for path in sorted((root / TOOLS).glob("*/bin"))]


def client_programs(clients: str, scenario: str) -> Need:
    """Return the part of `CLIENT_PROGRAMS` that some clients need for one interop scenario."""
    options = f"--build-only --clients {clients} --scenarios {scenario}"
    return Need(
        name=f"the test programs of {clients} for `{scenario}`",
        probe=None,
        install=f"$BIN/python tests/interop/run.py {options}",
    )


def _on_path(programs: str) -> str:
    return " && ".join(f"command -v {program}" for program in programs.split())


def _debian(packages: str, programs: str, *, also: str = "true") -> Need:
    return Need(
        name=", ".join(programs.split()),
        probe=f"{_on_path(programs)} && {also}",
        install=f"apt-get update && apt-get install --yes --no-install-recommends {packages}",
        installer=ROOT,
    )


def _conda(name: str, packages: str, programs: str) -> Need:
    channel = "--override-channels --channel conda-forge"
    return Need(
        name=", ".join(programs.split()),
        probe=_on_path(programs),
        install=f"micromamba create --yes --prefix ./{TOOLS / name} {channel} {packages}",
        installer=Need(name="micromamba on the PATH", probe=_on_path("micromamba")),
    )


def _extra(name: str, modules: str) -> Need:
    return Need(
        name=f"the extra `{name}`",
        probe=f"$BIN/python -c 'import {modules}'",
        install=f"$BIN/python -m pip install --only-deps '.[{name}]'",
    )


ROOT: Final = Need(name="root privileges", probe='test "$(id -u)" = 0')
HISTORY: Final = Need(
    name="the complete Git history (run `git fetch --unshallow`)",
    probe='test "$(git rev-parse --is-shallow-repository)" = false',
)
LOOP_DEVICES: Final = Need(name="a free loop device", probe="losetup --find")

# Debian's JDK, Node.js and GCC are too old, and would hide newer ones that were appended to `PATH`.
JAVA: Final = Need(
    name="JDK 25 and Maven 3.10, or newer", probe="javac --release 25 --version && command -v mvn"
)
NODE: Final = Need(
    name="Node.js 26 or newer",
    probe="command -v npm && node -e 'process.exit(+(parseInt(process.versions.node) < 26))'",
)
GCC: Final = Need(name="GCC 14 or newer", probe="gcc -std=c23 -fsyntax-only -x c /dev/null")
GO: Final = _conda("go", "go", "go")
RUST: Final = _conda("rust", "rust", "cargo")
CLANG: Final = _debian(
    "clang-22 libclang-rt-22-dev",
    "clang-22",
    also='find "$(clang-22 -print-resource-dir)" | grep asan',
)
CHROMIUM: Final = _debian("chromium chromium-driver", "chromium chromedriver")
SYSTEMD: Final = _debian("systemctl", "systemd")
HAPROXY: Final = _debian("haproxy", "haproxy")
KEEPALIVED: Final = _debian("keepalived", "keepalived")
NETWORK_TOOLS: Final = _debian("iproute2 nftables curl util-linux", "ip nft curl unshare nsenter")
EXT4: Final = _debian("e2fsprogs mount", "mkfs.ext4 losetup")
POSTGRESQL: Final = _debian("postgresql", "pg_lsclusters")
PROMETHEUS: Final = _debian("prometheus", "prometheus promtool")
BUILDAH: Final = _debian("buildah debootstrap", "buildah debootstrap")

SEAWEEDFS: Final = _conda("seaweedfs", "seaweedfs", "weed")
REDIS: Final = _conda("redis", "redis-server", "redis-server")
KUBERNETES: Final = _conda(
    "kubernetes",
    "kubernetes-helm kubernetes-server kubernetes-client etcd",
    "helm kubectl etcd kube-apiserver kube-controller-manager kube-scheduler kube-proxy",
)
NEWEST_PYTHON: Final = evolve(
    _conda("python3.15", "python=3.15", "python3.15"),
    # pyenv has a program of this name for a version that is not selected, and that program fails.
    probe=f"test -x {TOOLS}/python3.15/bin/python3.15 || python3.15 -c 'import ensurepip'",
)

SELENIUM: Final = _extra("browser", "selenium")
FRAMEWORKS: Final = _extra(
    "integrations", "celery, fastapi, flask, gevent, gunicorn, psycopg, uvicorn"
)
DJANGO: Final = _extra("django-suite", "django.tasks, psycopg_pool, pytest_django")
TASKS: Final = _extra("tasks-suite", "alembic, asyncpg, django.tasks, psycopg")
ATHERIS: Final = _extra("fuzz", "atheris")
SPHINX: Final = Need(
    name="the extra `docs`",
    probe="make --question $BIN/sphinx-build",
    install="make $BIN/sphinx-build",
)

BASE_IMAGE: Final = Need(
    name="a base image",
    probe="buildah inspect --type image localhost/debian-base",
    install="make base-image",
)
CLIENT_PROGRAMS: Final = Need(
    name="the test programs for Apache's clients",
    probe=None,  # Their sources belong to the commit.
    install="$BIN/python tests/interop/run.py --build-only && $BIN/python tests/interop/run.py"
    " --build-only --secure --clients java go213 --scenarios steady oldest",
)
