"""Describes the application to which a worker's periodic jobs belong.

See also: `dledger_py.remoting.commands.job_owners` compares two descriptions.
"""

import sys
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path

from attrs import evolve

from dledger_py.client.worker_consumer import JobOwner
from dledger_py.worker.handlers import Handler
from dledger_py.worker.signatures import Function, innermost


def with_owners(handlers: Sequence[Handler]) -> list[Handler]:
    """Return all *handlers* of a worker, with the default owner for each job that has none."""
    groups = tuple(sorted({handler.group for handler in handlers if handler.kind == "message"}))
    return [
        evolve(handler, job_owner=JobOwner(name=_path_of(handler.function), groups=groups))
        if handler.kind == "tick" and handler.job_owner is None
        else handler
        for handler in handlers
    ]


def _path_of(function: Function) -> str:
    inner = innermost(function)
    name = getattr(inner, "__qualname__", type(inner).__qualname__)
    return f"{_imported_name(inner.__module__)}.{name}"


def _imported_name(module_name: str) -> str:
    """Return the name that a module has when it is imported, even if it runs as a script."""
    module = sys.modules.get(module_name)
    if spec := getattr(module, "__spec__", None):
        return str(spec.name)
    if (file := getattr(module, "__file__", None)) is None:
        return module_name
    path = Path(file).absolute()
    packages = takewhile(lambda directory: (directory / "__init__.py").exists(), path.parents)
    return ".".join(reversed([path.stem, *(package.name for package in packages)]))
