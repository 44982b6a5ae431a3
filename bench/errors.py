"""The failures that end a benchmark with a message instead of a traceback."""


class LoadFailed(Exception):
    """Raised when a load cannot continue, so that its results would be meaningless."""


class PeerMissing(Exception):
    """Raised if a system or a tool is not installed. The message says what to install."""
