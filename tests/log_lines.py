"""The log lines of the servers that run in the test process."""

from contextlib import suppress

import structlog

PROCESSORS = (
    structlog.processors.add_log_level,
    structlog.dev.ConsoleRenderer(colors=False, exception_formatter=structlog.dev.plain_traceback),
)
"""These avoid structlog's default rendering of all locals in a traceback, which takes seconds."""


class Logger(structlog.PrintLogger):
    """Does not fail in a server's thread while the test's thread starts or stops capturing.

    At that moment, `capture_logs` has removed all processors, or `capsys` has closed its file.
    """

    def msg(self, line="", /, **unrendered):
        with suppress(ValueError):
            super().msg(line or str(unrendered))

    debug = info = warning = error = critical = exception = msg


def configure():
    structlog.configure(processors=list(PROCESSORS), logger_factory=lambda *_: Logger())
