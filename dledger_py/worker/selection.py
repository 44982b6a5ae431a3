"""Selects the handlers that one process runs.

Invariant: a selection has all handlers of a consumer group or none. A consumer subscribes only to
the tags of its own handlers, and the group would skip the messages with the other tags.
"""

from collections.abc import Sequence

from dledger_py.worker.handlers import Handler


def select_handlers(
    handlers: Sequence[Handler], names: str | Sequence[str] | None
) -> list[Handler]:
    """Return the *handlers* that *names* select, or all of them for None. See `Worker.running`.

    **Raises** ValueError if a name selects nothing, or if the names would split a consumer group.
    """
    if names is None:
        return list(handlers)
    names = [names] if isinstance(names, str) else list(names)
    if not all(isinstance(name, str) for name in names):
        raise TypeError(f"handlers= expects the names of handlers, not {names!r}")
    if not names:
        raise ValueError(f"no handler is selected; the handlers are {_listed(handlers)}")
    for name in names:
        if not any(_selects(name, handler) for handler in handlers):
            raise ValueError(
                f"there is no handler {name!r}; the handlers are {_listed(handlers) or 'missing'}"
            )
    selected = [handler for handler in handlers if any(_selects(name, handler) for name in names)]
    for group in dict.fromkeys(handler.group for handler in selected):
        if omitted := [item for item in handlers if item.group == group and item not in selected]:
            raise ValueError(
                f"the selection would split the consumer group {group!r}, which could then skip "
                f"the messages of {_listed(omitted)}; select all handlers of that group, or give "
                "each its own group="
            )
    return selected


def _selects(name: str, handler: Handler) -> bool:
    return handler.name == name or handler.name.startswith((f"{name}.", f"{name}#"))


def _listed(handlers: Sequence[Handler]) -> str:
    return ", ".join(handler.name for handler in handlers)
