"""For a loop that waits for a condition which raises no event, and stays true once it is."""

import anyio

POLL_S = 0.005


async def wait_next_poll() -> None:
    """A bare checkpoint would take a whole core, and the GIL from the threads that are awaited."""
    await anyio.sleep(POLL_S)
