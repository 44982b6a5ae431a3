"""A stand-in for an OCR service. It recognises nothing: its "images" are texts in UTF-8."""

import asyncio

LATENCY_S = 0.1


class UnreadableImage(Exception):
    """The service has refused the image, and would refuse it again."""


async def pretend_to_read(image: bytes) -> str:
    """Wait as if for a service, and return the bytes as text. **Raises** UnreadableImage."""
    await asyncio.sleep(LATENCY_S)
    text = image.decode(errors="replace")
    if "\N{REPLACEMENT CHARACTER}" in text or "\0" in text:
        raise UnreadableImage("the image is not a text in UTF-8")
    return text
