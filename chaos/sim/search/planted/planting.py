"""Plants bugs by recompiling functions from their edited source text.

Invariant: A bug that is planted but not active changes no behaviour. One run with all bugs planted
therefore reports which of them it reaches, and only those could change that run.
"""

import __future__

import inspect
import re
import textwrap
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from types import CodeType, FunctionType

from attrs import field, frozen

from chaos.sim.mutants.mutant import Patch, apply_patches

Edit = tuple[Callable[..., object], str, str]
"""A function, a text that occurs once in its source, and the replacement for that text.

The replacement calls `bug` (see `_Switch`). Its further lines are indented relative to its first.
"""


@frozen(kw_only=True)
class Bug:
    """The faulty behaviour that a commit has fixed, and the edits that restore it."""

    commit: str
    name: str
    edits: tuple[Edit, ...] = field(repr=False)


@contextmanager
def planted(bugs: Iterable[Bug], active: Bug | None = None) -> Iterator[set[Bug]]:
    """Plant the bugs for the duration of the block, and yield the set of those that are reached.

    **Raises** ValueError if an edit does not match its function, or if `active` is not in `bugs`.
    """
    bugs = tuple(bugs)
    if active is not None and active not in bugs:
        raise ValueError(f"the active bug {active.commit} is not among the planted bugs")
    reached: set[Bug] = set()
    patches: list[Patch] = []
    edits: dict[FunctionType, list[tuple[str, str, str]]] = {}
    for bug in bugs:
        name, switch = f"_bug_{bug.commit}", _Switch(bug, bug == active, reached)
        for decorated, old, new in bug.edits:
            function = inspect.unwrap(decorated)
            edits.setdefault(function, []).append((bug.commit, old, re.sub(r"\bbug\b", name, new)))
            function.__globals__.setdefault(name, None)  # A patch can only replace a value.
            patches.append((function.__globals__, name, switch))
    for function, own_edits in edits.items():
        patches.append((function, "__code__", _recompile(function, tuple(own_edits))))
    with apply_patches(tuple(patches)):
        yield reached


@frozen(eq=False)
class _Switch:
    """The object that the name `bug` refers to in an edit."""

    bug: Bug
    is_active: bool
    reached: set[Bug]
    memory: set[Hashable] = field(factory=set)
    """Any state that the faulty code needs, and for which the fixed code has no field."""

    def __call__(self, right: object = False, wrong: object = True) -> object:
        """Return `wrong` if the bug is active, or else `right`. It is reached if they differ."""
        if right != wrong:
            self.reached.add(self.bug)
        return wrong if self.is_active else right


@cache
def _recompile(function: FunctionType, edits: tuple[tuple[str, str, str], ...]) -> CodeType:
    """Return the function's code after these edits, each of which starts with its bug's commit."""
    original, source = function.__code__, textwrap.dedent(inspect.getsource(function))
    for commit, old, new in edits:
        if (count := source.count(old)) != 1:
            raise ValueError(
                f"bug {commit} expects {old!r} once in {function.__module__}."
                f"{function.__qualname__}, but it occurs {count} times; update the edit"
            )
        line = source[source.rfind("\n", 0, source.index(old)) + 1 :]
        indentation = line.removesuffix(line.lstrip(" "))
        source = source.replace(old, new.replace("\n", "\n" + indentation))
    source = "\n" * (original.co_firstlineno - 1) + source  # This keeps tracebacks useful.
    flags = original.co_flags & __future__.annotations.compiler_flag
    module = compile(source, original.co_filename, "exec", flags, dont_inherit=True)
    codes = {code.co_name: code for code in module.co_consts if isinstance(code, CodeType)}
    return codes[original.co_name].replace(co_qualname=original.co_qualname)
