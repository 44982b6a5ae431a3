"""Crashes the chores of a running supervision tree."""

from dledger_py.actors import ChoreTask
from dledger_py.actors.supervision import BaseSupervisor
from tests.polling import wait_until


def chores_of(actor, prefix=""):
    """Return the slots of the running chores below a supervisor or another parent, by path."""
    while actor is not None and not isinstance(actor, BaseSupervisor):
        actor = getattr(actor, "_supervisor", None)
    found = {}
    for name, slot in actor._slots.items() if actor else ():
        if isinstance(slot.actor, ChoreTask):
            found[prefix + name] = slot
        found |= chores_of(slot.actor, f"{prefix}{name}/")
    return found


async def crash(slot, times=1, text="a bug"):
    """Crash a chore, and wait each time until a new object has taken its place."""
    for _ in range(times):
        crashed = slot.actor
        crashed.crash(RuntimeError(text))
        await wait_until(
            lambda crashed=crashed: slot.actor is not crashed and slot.state.value == "running"
        )
