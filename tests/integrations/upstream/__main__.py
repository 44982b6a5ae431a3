"""`make test-celery`: runs Kombu's and Celery's own integration suites against the transport.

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

ROOT = Path(__file__).parents[3]
BUILD = ROOT / "build" / "upstream"
PACKAGES = BUILD / "packages"
REQUIREMENTS = ("django", "pytest-rerunfailures", "pytest-timeout", "redis", "sqlalchemy")
SUITES = {"kombu": str(Path(__file__).with_name("kombu_cases.py")), "celery": "t/integration"}
ISOLATED = ("unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc")
INSIDE = "--inside-namespaces"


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


def run(suite, arguments):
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
            "PYTHONPATH": os.pathsep.join(map(str, (sources(suite), ROOT, PACKAGES))),
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        }
        command = (
            *(sys.executable, "-m", "pytest", SUITES[suite], "-ra", "--tb=short", "--timeout=300"),
            *("-c", os.devnull, "--rootdir", ".", "-o", "python_classes=test_*"),
            *("-p", "tests.integrations.upstream.inapplicable", "-p", "celery.contrib.pytest"),
            *("-p", "no:cacheprovider", "--disable-warnings", *arguments),
        )
        return subprocess.run(command, cwd=sources(suite), env=env).returncode


def main(arguments):
    if arguments[:1] == [INSIDE]:
        return run(arguments[1], arguments[2:])
    if missing := [name for name in ("redis-server", "ip", "unshare") if not shutil.which(name)]:
        return f"These programs are not on the PATH: {', '.join(missing)}."
    if os.geteuid() != 0:
        return "The suites run in their own namespaces, so they must run as root."
    suites = [arguments.pop(0)] if arguments and arguments[0] in SUITES else SUITES
    failed = []
    for suite in suites:
        download(suite)
        program = (sys.executable, "-m", __package__, INSIDE, suite, *arguments)
        if subprocess.run((*ISOLATED, *program)).returncode != 0:
            failed.append(suite)
    return f"These suites failed: {', '.join(failed)}." if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
