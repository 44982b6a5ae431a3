"""The entry point of a child process, which runs a server and exits when its parent does.

    python -m dledger_py.cluster.child PARENT-PID dledger_py.broker --config n0.toml

No server may outlive the process that started it. Calling `die_with_parent` here, after exec,
avoids running code between fork and exec, which is unsafe in a process with threads.
"""

import os
import runpy
import sys

from dledger_py.runtime.parent_death import die_with_parent

SERVERS = ("dledger_py.broker", "dledger_py.namesrv")


def main() -> None:
    parent, module, *arguments = sys.argv[1:]
    die_with_parent(int(parent))
    sys.argv = [module, *arguments]
    if module not in SERVERS:  # A test double may be in the current directory.
        sys.path.insert(0, os.getcwd())
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
