"""Application code that `mypy --strict` checks as part of `make check`.

Strict mode reports unused ignores, so each `type: ignore` asserts that a mistake is detected.
"""

from dataclasses import dataclass
from typing import assert_type

from dledger_py.tasks import Job, Status, TaskApp

app = TaskApp("documents")


@dataclass
class Page:
    number: int


@app.task(attempts=5, timeout_s=60, expires="1h")
def ocr(page: Page, language: str = "en") -> str:
    return f"{page.number} {language}"


@app.task
async def count(text: str) -> int:
    return len(text)


@ocr.on_dead
async def gave_up(error: str, page: Page, language: str = "en") -> None: ...


@count.on_dead  # type: ignore[arg-type]
def has_another_parameter(error: str, text: int) -> None: ...


async def use() -> None:
    job = await ocr.using(fair_key="acme", delay="1m").aenqueue(Page(1), language="de")
    assert_type(job, Job[str])
    assert_type(await job.aresult(), str)
    assert_type(job.status(), Status)
    assert_type(count.enqueue("text").result(), int)
    assert_type(count.job("id"), Job[int])
    assert_type(app.enqueue_many(ocr.prepare(Page(number)) for number in range(3)), list[Job[str]])
    assert_type(ocr(Page(1)), str)
    assert_type(await count("text"), int)

    ocr.enqueue(1)  # type: ignore[arg-type]
    ocr.enqueue()  # type: ignore[call-arg]
    await count.using(priority=1).aenqueue("text", language="de")  # type: ignore[call-arg]
    ocr.prepare(Page(1), 2)  # type: ignore[arg-type]
    ocr.using(tenant="acme")  # type: ignore[call-arg]
