"""`make freeze [COMMIT=…]`: record the interface and a data set of a release in this directory.

The commit is installed into a temporary virtual environment. This checkout's `surface` and
`make_data` then run there, so that the release's own code writes both files.
"""

import re
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]


def is_development(version):
    return ".dev" in version


def frozen_files(version):
    """Return the paths of a release's interface and of its data set."""
    return HERE / f"{version}.json", HERE / f"{version}.tar.xz"


def main(commit="HEAD"):
    source = run("git", "show", f"{commit}:dledger_py/__init__.py").decode()
    version = re.search(r'^__version__ = "(.+)"', source, re.MULTILINE)[1]
    if is_development(version):
        sys.exit(f"{commit} has the development version {version}. Commit the new version first.")
    interface, data = frozen_files(version)
    if interface.exists() or data.exists():
        sys.exit(f"Release {version} is already frozen. If it is unpublished, delete its files.")
    with TemporaryDirectory() as name:
        folder = Path(name)
        run("git", "archive", "--output", folder / "source.tar.gz", "--prefix=source/", commit)
        run(sys.executable, "-m", "venv", folder / "venv")
        python = folder / "venv/bin/python"
        run(python, "-m", "pip", "install", f"{folder}/source.tar.gz[test,sqlalchemy]")
        (folder / "tests").symlink_to(HERE.parent)
        described = run(python, "-m", "tests.released.surface", cwd=folder)
        run(python, "-m", "tests.released.make_data", data.name, cwd=folder)
        interface.write_bytes(described)
        shutil.copyfile(folder / data.name, data)
    print(f"Commit {interface.relative_to(ROOT)} and {data.relative_to(ROOT)}.")


def run(*command, cwd=ROOT):
    done = subprocess.run(command, cwd=cwd, stdout=subprocess.PIPE)
    if done.returncode:
        sys.exit(f"`{' '.join(map(str, command))}` failed with exit status {done.returncode}.")
    return done.stdout


if __name__ == "__main__":
    main(*sys.argv[1:])
