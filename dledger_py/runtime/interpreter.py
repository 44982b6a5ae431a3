"""Describes the running interpreter, including whether it is an optimised build."""

import platform
import sysconfig


def describe_interpreter() -> str:
    """Return a description for logs and reports, such as `CPython 3.14.8 (optimised)`."""
    name = f"{platform.python_implementation()} {platform.python_version()}"
    build = f"{sysconfig.get_config_vars('CONFIG_ARGS', 'PY_CORE_CFLAGS')}"
    if "--enable-optimizations" in build or "-fprofile-use" in build:
        return f"{name} (optimised)"
    # Debian and Ubuntu ship an optimised executable, but `sysconfig` reports the build flags of the
    # shared library.
    if "deb_system" in sysconfig.get_scheme_names():
        return f"{name} (Debian's optimised build)"
    return f"{name} (built without --enable-optimizations)"
