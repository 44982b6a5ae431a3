"""`make suite NAME=celery`: runs Kombu's and Celery's own integration suites against the transport.

The suites come from the source archives of the installed releases, which are downloaded into
`build/upstream`. They connect to fixed ports, so each runs in its own network and PID namespaces.
The first argument may name one suite. The others are passed to pytest.
"""

import os
import shutil
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.dev.running import dev, running, wait_line
from tests.integrations.upstream.inapplicable import MODULES

ROOT = Path(__file__).parents[3]
BUILD = ROOT / "build" / "upstream"
PACKAGES = BUILD / "packages"
REQUIREMENTS = ("django", "pytest-rerunfailures", "pytest-timeout", "redis", "sqlalchemy")
SUITES = ("kombu", "celery")
ISOLATED = ("unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc")
INSIDE = "--inside-namespaces"
NOTHING_SELECTED = 5  # This is an exit status of pytest.


def sources(suite):
    return BUILD / f"{suite}-{version(suite)}"


def download(suite):
    pip = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--quiet")
    if not PACKAGES.exists():
        subprocess.run((*pip, "install", "--no-compile", "-t", PACKAGES, *REQUIREMENTS), check=True)
    if not sources(suite).exists():
        options = ("--no-deps", "--no-binary", suite, "--no-build-isolation", "--dest", BUILD)
        subprocess.run((*pip, "download", *options, f"{suite}=={version(suite)}"), check=True)
        subprocess.run(("tar", "-xf", f"{sources(suite)}.tar.gz", "-C", BUILD), check=True)


def modules(suite):
    """Return the modules, each of which needs its own process because it changes global state."""
    if suite == "kombu":
        return [Path(__file__).with_name("kombu_cases.py")]
    found = sorted(sources(suite).glob("t/integration/test_*.py"))
    for name, reason in MODULES.items():
        print(f"DOES NOT APPLY {name}: {reason}", flush=True)
    return [module for module in found if module.name not in MODULES]


def run(suite, module, *arguments):
    subprocess.run(("ip", "link", "set", "lo", "up"), check=True)
    with (
        TemporaryDirectory() as directory,
        running("redis-server", "--save", "", "--loglevel", "notice", cwd=directory) as redis,
        dev("--port", "0") as addresses,
    ):
        wait_line(redis, "Ready to accept connections")
        env = os.environ | {
            "TEST_BROKER": f"dledger://{addresses['namesrv']}",
            "TEST_BACKEND": "redis://",
            "WORKER_LOGLEVEL": "INFO",  # Some cases examine the log.
            "PYTHONPATH": os.pathsep.join(map(str, (sources(suite), ROOT, PACKAGES))),
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        }
        command = (
            *(sys.executable, "-m", "pytest", module, "-ra", "--tb=short", "--timeout=300"),
            *("-c", os.devnull, "--rootdir", ".", "-o", "python_classes=test_*"),
            *("-p", "tests.integrations.upstream.inapplicable", "-p", "celery.contrib.pytest"),
            *("-p", "no:cacheprovider", "--disable-warnings", *arguments),
        )
        return subprocess.run(command, cwd=sources(suite), env=env).returncode


def main(arguments):
    if arguments[:1] == [INSIDE]:
        return run(*arguments[1:])
    if missing := [name for name in ("redis-server", "ip", "unshare") if not shutil.which(name)]:
        return f"These programs are not on the PATH: {', '.join(missing)}."
    if os.geteuid() != 0:
        return "The suites run in their own namespaces, so they must run as root."
    suites = [arguments.pop(0)] if arguments and arguments[0] in SUITES else SUITES
    statuses = {}
    for suite in suites:
        download(suite)
        for module in modules(suite):
            program = (sys.executable, "-m", __package__, INSIDE, suite, module, *arguments)
            statuses[module.name] = subprocess.run((*ISOLATED, *program)).returncode
    if failed := [name for name, status in statuses.items() if status not in (0, NOTHING_SELECTED)]:
        return f"These modules failed: {', '.join(failed)}."
    return 0 if 0 in statuses.values() else "No case was selected."


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
