"""A helper for polling a condition that signals no event and stays true once it becomes true."""

import anyio

POLL_S = 0.005


async def wait_next_poll() -> None:
    """Pause briefly before the next poll.

    A bare checkpoint would use a whole core, and take the GIL from the threads that the caller is
    waiting for.
    """
    await anyio.sleep(POLL_S)
