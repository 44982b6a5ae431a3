"""Creates the tables. A real application would use Alembic."""

import asyncio

from document_pipeline.database import engine
from document_pipeline.tasks import table


async def main() -> None:
    """Create the table of tasks, and the application's tables, which share its metadata."""
    async with engine.begin() as connection:
        await connection.run_sync(table.table.metadata.create_all)
    await engine.dispose()


if __name__ == "__main__":
    asyncio.run(main())
