"""Type checks for `make check`: mypy infers an actor's message types and rejects others."""

from typing import assert_type

from dledger_py.actors import Child, Inbox, Ref


class Store:
    async def run(self, inbox: Inbox[int | bytes]) -> None: ...


child = Child("store", Store)


def use(ref: Ref[int]) -> None:
    assert_type(child.ref, Ref[int | bytes])
    ref.tell_nowait("foreign")  # type: ignore[arg-type]  # an unused ignore is an error


use(child.ref)
