"""Type checks for `make check`: mypy infers the result of `ask` and rejects wrong message types."""

from typing import assert_type

from attrs import define

from dledger_py.actors import Call, Child, Inbox, Ref


@define(eq=False)
class Write(Call[int]):
    text: str


@define(eq=False)
class Read(Call[bytes]):
    position: int


class Store:
    async def run(self, inbox: Inbox[Write | Read]) -> None: ...


child = Child("store", Store)


async def use(ref: Ref[Write]) -> None:
    assert_type(child.ref, Ref[Write | Read])
    assert_type(await child.ref.ask(Write("x")), int)
    assert_type(await ref.ask(Read(1)), bytes)
    ref.tell_nowait("foreign")  # type: ignore[arg-type]  # an unused ignore is an error


async def narrow() -> None:
    await use(child.ref)
