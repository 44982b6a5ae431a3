"""`make suite NAME=integrations`: runs `notes.py` and `edit_note` from the guide to tasks."""

from tests.docs.pages import read
from tests.integrations.services import ALL_JOBS_FINISHED, Service, open_database

SCRIPT = """
import asyncio, sys
from notes import Base, edit_note, engine

async def main():
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    for text in sys.argv[1:]:
        await edit_note(1, text)
    await engine.dispose()

asyncio.run(main())
"""


def test_the_notes_of_the_guide_work_as_written(tmp_path, rocketmq):
    blocks = list(read("docs/guide/applications/tasks.md").blocks("python"))
    [notes] = [block for block in blocks if "class Note(" in block]
    [edit_note] = [block for block in blocks if "def edit_note(" in block]
    (tmp_path / "notes.py").write_text(f"{notes}\n\n{edit_note}")
    names = {"api": "notes:api", "app": "notes:app"}
    with (
        open_database() as database,
        Service(tmp_path, tmp_path, database, rocketmq.address, **names) as service,
    ):
        service.run("-c", SCRIPT)
        service.start_api()
        _, job_id = service.request("POST", "/notes?text=two+words&tenant=acme")
        assert (200, "READY") == service.request("GET", f"/jobs/{job_id}")
        assert 404 == service.request("GET", "/jobs/unknown")[0]

        service.run("-c", SCRIPT, "two edits", "share one job")
        service.start_workers(1)
        database.wait_until(ALL_JOBS_FINISHED)
        assert (200, 3) == service.request("GET", f"/jobs/{job_id}")
        service.run("-c", SCRIPT, "again")
        database.wait_until(ALL_JOBS_FINISHED)

        results = database.query("SELECT return_value FROM dledger_tasks ORDER BY enqueued_at")
    assert [("3",), ("3",), ("1",)] == results
