"""Plants bugs by recompiling functions from their edited source text.

Invariant: A bug that is planted but not active changes no behaviour. One run with all bugs planted
therefore reports which of them it reaches, and only those could change that run.
"""

import __future__

import inspect
import re
import textwrap
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache
from pathlib import Path
from types import CodeType, FunctionType

from attrs import field, frozen

from chaos.sim.mutants.planted_bug import Patch, PlantedBug, apply_patches
from chaos.sim.search.run import Result, run
from chaos.sim.search.story import Story

Edit = tuple[Callable[..., object], str, str]
"""A function, a text that occurs once in its source, and the replacement for that text.

The replacement calls `bug` (see `_Switch`). Its further lines are indented relative to its first.
"""


STORIES = Path(__file__).parents[4] / "tests" / "sim" / "planted_bugs"


@frozen(kw_only=True)
class Bug(PlantedBug):
    """A planted bug, which its saved story must catch.

    Prefer `edits` to `patches`, because only they show whether a fresh story has reached the bug.
    """

    key: str
    """The name of its story. For a fix that the bug undoes, this is the commit."""
    edits: tuple[Edit, ...] = field(default=(), repr=False)
    fresh_story: Story | None = field(default=None, repr=False)
    """A story to run instead of the saved one."""

    @property
    def story(self) -> Story:
        return self.fresh_story or Story.parse((STORIES / f"{self.key}.story").read_text())

    def runs(self) -> Iterator[Result]:
        yield run(self.story)

    def planted(self) -> AbstractContextManager[set[Bug]]:
        return planted([self], active=self)


@contextmanager
def planted(bugs: Iterable[Bug], active: Bug | None = None) -> Iterator[set[Bug]]:
    """Plant the bugs for the duration of the block, and yield the set of those that are reached.

    **Raises** ValueError if an edit does not match its function, or if `active` is not in `bugs`.
    """
    bugs = tuple(bugs)
    if active is not None and active not in bugs:
        raise ValueError(f"the active bug {active.key} is not among the planted bugs")
    reached: set[Bug] = set()
    patches: list[Patch] = [*active.patches] if active else []
    edits: dict[FunctionType, list[tuple[str, str, str]]] = {}
    for bug in bugs:
        name, switch = f"_bug_{bug.key}", _Switch(bug, bug == active, reached)
        for decorated, old, new in bug.edits:
            function = inspect.unwrap(decorated)
            edits.setdefault(function, []).append((bug.key, old, re.sub(r"\bbug\b", name, new)))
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
    """Return the function's code after these edits, each of which starts with its bug's key."""
    original, source = function.__code__, textwrap.dedent(inspect.getsource(function))
    for key, old, new in edits:
        if (count := source.count(old)) != 1:
            raise ValueError(
                f"bug {key} expects {old!r} once in {function.__module__}."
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
