"""`make suite NAME=kubernetes`: runs the checks in this directory in separate Linux namespaces.

The checks therefore cannot reach another cluster or change this machine's network, and no process
outlives them. Arguments are passed to pytest.
"""

import os
import shutil
import sys
from pathlib import Path

KUBERNETES_PROGRAMS = (
    *("helm", "kubectl", "etcd"),
    *("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy"),
)
SYSTEM_PROGRAMS = ("ip", "nft", "unshare", "nsenter", "mount", "chroot")
ADVICE = """\
conda-forge has the Kubernetes programs:

    micromamba create --prefix build/kubernetes --channel conda-forge \\
        kubernetes-helm kubernetes-server kubernetes-client etcd
    export PATH=$PWD/build/kubernetes/bin:$PATH

The others are in Debian's packages iproute2, nftables, util-linux and mount."""


def main(arguments: list[str]) -> None:
    missing = [name for name in (*KUBERNETES_PROGRAMS, *SYSTEM_PROGRAMS) if not shutil.which(name)]
    if missing:
        sys.exit(f"These programs are not on the PATH: {', '.join(missing)}.\n{ADVICE}")
    if os.geteuid() != 0:
        sys.exit("These checks create namespaces and mounts, so they must run as root.")
    checks = sorted(map(str, Path(__file__).parent.glob("check_*.py")))
    isolated = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
    os.execvp("unshare", [*isolated, sys.executable, "-m", "pytest", *checks, *arguments])


if __name__ == "__main__":
    main(sys.argv[1:])
