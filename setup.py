"""Names the file of the C extension. pyproject.toml has the rest of the build configuration."""

import os

from setuptools import setup
from setuptools.command.build_ext import build_ext


class BuildExtension(build_ext):
    def get_ext_filename(self, fullname: str) -> str:
        # Under Python 3.15, setuptools adds the platform to the name. Python 3.14 does not look for
        # such a file, so it would install the wheel and then run without the extension.
        return os.path.join(*fullname.split(".")) + ".abi3.so"


setup(cmdclass={"build_ext": BuildExtension})
