"""Describes the public interface that programs and scripts may rely on.

The interface consists of the public Python names and their arguments, the commands and their flags,
the server settings and the request codes. `json_keys` records the keys that the commands print.

`make freeze` writes the file for a release, and `test_surface` compares that of the previous
release with the current code. A parameter is written as `name`, or as `name=` if it is optional. A
leading `*` marks a keyword-only parameter. `*args` and `**kwargs` appear unchanged.
"""

import importlib
import inspect
import json
import sys
from annotationlib import Format
from enum import Enum

import attrs
import click

from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.cli.main import cli
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.proxy.config import ProxyConfig
from dledger_py.remoting.wire.schema import request_variants
from tests.remoting.declarations import import_commands

MODULES = (
    "dledger_py.admin",
    "dledger_py.admin.retention",
    "dledger_py.admin.jobs",
    "dledger_py.admin.job_actions",
    "dledger_py.admin.message_states",
    "dledger_py.client",
    "dledger_py.client.errors",
    "dledger_py.client.shared",
    "dledger_py.client.sync",
    "dledger_py.cluster.errors",
    "dledger_py.cluster.local",
    "dledger_py.embedded",
    "dledger_py.integrations.sqlalchemy",
    "dledger_py.ledger",
    "dledger_py.tasks",
    "dledger_py.testing",
    "dledger_py.worker",
)
SERVERS = {"broker": BrokerConfig, "namesrv": NamesrvConfig, "proxy": ProxyConfig}


def surface():
    """Return the whole interface as JSON data."""
    import_commands()
    return {
        "python": {name: _module(importlib.import_module(name)) for name in MODULES},
        "commands": dict(_commands(cli, "dledger")),
        "settings": {server: sorted(_settings(config)) for server, config in SERVERS.items()},
        "requests": sorted({int(spelling.code) for spelling in request_variants()}),
    }


def removals(old, new):
    """Describe everything that `old` offers and `new` does not.

    Each description is mapped to the names with which the release notes must announce it.
    """
    lost = {}
    for module, names in old["python"].items():
        if module not in new["python"]:
            lost[module] = module.split(".")[1:]
            continue
        for name, before in names.items():
            lost |= _lost_of_name(module, name, before, new["python"][module].get(name))
    for command, flags in old["commands"].items():
        name, known = command.split()[-1], new["commands"].get(command)
        if known is None:
            lost[command] = [name]
        else:
            lost |= {f"{command} {flag}": [name, flag] for flag in flags if flag not in known}
    for server, keys in old["settings"].items():
        for key in keys:
            if key not in new["settings"][server]:
                lost[f"setting {key} of {server}"] = key.split(".")
    for code in old["requests"]:
        if code not in new["requests"]:
            lost[f"request {code}"] = [str(code)]
    return lost


def _lost_of_name(module, name, before, after):
    path = f"{module}.{name}"
    if after is None:
        return {path: [name]}
    lost = {
        f"{path} is not a subclass of {base}": [name, base]
        for base in before["bases"]
        if base not in after["bases"]
    }
    if not call_works(before["call"], after["call"]):
        lost[f"{path}(): arguments"] = [name]
    for member, call in before["members"].items():
        if member not in after["members"]:
            lost[f"{path}.{member}"] = [name, member]
        elif not call_works(call, after["members"][member]):
            lost[f"{path}.{member}(): arguments"] = [name, member]
    return lost


def call_works(old, new):
    """Check whether every call that fits the parameters `old` also fits `new`.

    None stands for something that is not callable.
    """
    if old is None:
        return True
    if new is None:
        return False
    if any(variadic not in new for variadic in old if _is_variadic(variadic)):
        return False
    named = [parameter for parameter in old if not _is_variadic(parameter)]
    known = {parameter.strip("*="): parameter for parameter in new if not _is_variadic(parameter)}
    positions = [parameter.strip("=") for parameter in new if not parameter.startswith("*")]
    for at, parameter in enumerate(named):
        name = parameter.strip("*=")
        by_position = not parameter.startswith("*")
        if by_position and (at >= len(positions) or positions[at] != name):
            return False
        if name not in known:
            if "**kwargs" not in new:
                return False
        elif parameter.endswith("=") and not known[name].endswith("="):
            return False
    before = {parameter.strip("*=") for parameter in named}
    return all(parameter.endswith("=") or name in before for name, parameter in known.items())


def _is_variadic(parameter):
    return parameter in ("*args", "**kwargs")


def _module(module):
    names = getattr(module, "__all__", None) or [
        name
        for name, value in vars(module).items()
        if not name.startswith("_") and getattr(value, "__module__", "") == module.__name__
    ]
    return {name: _described(getattr(module, name)) for name in sorted(names)}


def _described(value):
    if not inspect.isclass(value):
        return {"bases": [], "call": _parameters(value), "members": {}}
    fields = {
        attribute.name: None
        for attribute in getattr(value, "__attrs_attrs__", ())
        if not attribute.name.startswith("_")
    }
    members = {name: _member(value, name) for name in dir(value) if not name.startswith("_")}
    bases = [base.__name__ for base in value.__mro__[1:] if base.__name__ != "object"]
    uncallable = inspect.isabstract(value) or issubclass(value, Enum)
    return {
        "bases": bases,
        "call": None if uncallable else _parameters(value),
        "members": dict(sorted((fields | members).items())),
    }


def _member(owner, name):
    found = inspect.getattr_static(owner, name)
    bound = isinstance(found, (staticmethod, classmethod))
    return _parameters(getattr(owner, name) if bound else found)


def _parameters(function):
    if not callable(function):
        return None
    try:
        signature = inspect.signature(function, annotation_format=Format.FORWARDREF)
    except TypeError, ValueError:
        return None
    return [_parameter(parameter) for parameter in signature.parameters.values()]


def _parameter(parameter):
    match parameter.kind:
        case parameter.VAR_POSITIONAL:
            return "*args"
        case parameter.VAR_KEYWORD:
            return "**kwargs"
    star = "*" if parameter.kind is parameter.KEYWORD_ONLY else ""
    return f"{star}{parameter.name}{'' if parameter.default is parameter.empty else '='}"


def _commands(command, path):
    options = (parameter for parameter in command.params if isinstance(parameter, click.Option))
    yield (
        path,
        sorted(flag for option in options for flag in (*option.opts, *option.secondary_opts)),
    )
    for name, inner in getattr(command, "commands", {}).items():
        yield from _commands(inner, f"{path} {name}")


def _settings(config, above=""):
    attrs.resolve_types(config)
    for attribute in attrs.fields(config):
        if "derived" not in attribute.metadata:
            yield above + attribute.name
        if attrs.has(attribute.type):
            yield from _settings(attribute.type, f"{above}{attribute.name}.")


if __name__ == "__main__":
    json.dump(surface(), sys.stdout, indent=1, sort_keys=True)
    sys.stdout.write("\n")
