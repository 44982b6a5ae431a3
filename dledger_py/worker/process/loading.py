"""Imports the `Worker` that the command line names."""

import importlib
import os
import sys
from types import ModuleType

from dledger_py.worker import Worker
from dledger_py.worker.process.logs import format_traceback
from dledger_py.worker.process.options import USAGE, ProgramFailed


def load_application(name: str) -> Worker:
    """Import `module:attribute`, looking in the current directory first.

    The attribute may be omitted if the module has only one `Worker`.

    **Raises** ProgramFailed if the import fails or does not yield a `Worker`.
    """
    module_name, _, attribute = name.partition(":")
    module = _import(module_name, attribute)
    workers = {key: value for key, value in vars(module).items() if isinstance(value, Worker)}
    if not attribute and len({id(worker) for worker in workers.values()}) == 1:
        return next(iter(workers.values()))
    found: object = module
    for part in attribute.split("."):
        found = getattr(found, part, None)
    if isinstance(found, Worker):
        return found
    if not attribute:
        problem = f"module {module_name!r} does not have exactly one Worker"
    elif found is None:
        problem = f"module {module_name!r} has no attribute {attribute!r}"
    else:
        problem = f"{name} has the type {type(found).__name__}, but a Worker is expected"
    choices = " or ".join(f"{module_name}:{key}" for key in workers)
    advice = f"use {choices}" if choices else "create one with `app = Worker()`"
    raise ProgramFailed(f"{problem}; {advice}", USAGE)


def _import(module_name: str, attribute: str) -> ModuleType:
    names = module_name.replace("-", "_").split(".")  # Only the `import` statement rejects hyphens.
    if module_name.endswith(".py") or not all(map(str.isidentifier, names)):
        parts = module_name.removesuffix(".py").replace("\\", "/").removeprefix("./").split("/")
        example = ".".join(parts) if all(map(str.isidentifier, parts)) else "shop"
        raise ProgramFailed(
            f"{module_name!r} is not a module name; write the application as MODULE:NAME, as in "
            f"{example}:{attribute or 'app'}",
            USAGE,
        )
    directory = os.getcwd()
    if sys.path[:1] != [directory]:
        sys.path.insert(0, directory)
    try:
        return importlib.import_module(module_name)
    except Exception as error:
        if isinstance(error, ModuleNotFoundError) and f"{module_name}.".startswith(
            f"{error.name}."
        ):
            message = f"there is no module {error.name!r} in {directory} or on Python's path"
            raise ProgramFailed(message, USAGE) from None
        raise ProgramFailed(f"cannot import {module_name!r}:\n{format_traceback(error)}") from None
