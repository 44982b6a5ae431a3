"""The errors that storing a chunk can raise."""


class StoreFailed(Exception):
    """A refusal: the chunk is not safely stored, so it must not be recorded. Try again later."""


class NoRoom(StoreFailed):
    """This member's disk has no room for the chunks above its reserve."""
