"""The entry point of the `dledger` command."""

import errno
import os
import sys
from collections.abc import Sequence
from io import RawIOBase, StringIO
from typing import Final, NoReturn

import click

from dledger_py import __version__
from dledger_py.cli.commands import TopGroup
from dledger_py.cli.terminal.exits import DONE, FAILED, INTERRUPTED, describe, fail
from dledger_py.readers.text_files import write_utf8
from dledger_py.values.cluster_urls import hide_secrets

_OUT_OF_SPACE: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


@click.group(
    cls=TopGroup, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100}
)
@click.version_option(__version__, prog_name="dledger")
def cli() -> None:
    """A message broker and job queue that replicates its log with Raft and speaks RocketMQ's
    protocols.

    Run `dledger dev` to start a development broker, or `dledger cluster up` to start three brokers
    in separate processes. `dledger worker shop:app` runs the tasks that shop.py defines.
    """


def main(arguments: Sequence[str] | None = None) -> None:
    """Run a command and exit with one of the codes in the `exits` module."""
    write_utf8()
    _buffer_output()
    try:
        _run(arguments)
    except SystemExit as end:
        _flush_output(end.code if isinstance(end.code, int) and end.code else FAILED)
        raise
    except (OSError, ExceptionGroup) as errors:
        _flush_output(FAILED)
        if (error := _lack_of_space(errors)) is None:
            raise
        fail(f"cannot write the output: {error.strerror}")  # It was too large for the buffer.


def _run(arguments: Sequence[str] | None) -> NoReturn:
    try:
        code = cli.main(arguments, prog_name="dledger", standalone_mode=False)
    except click.ClickException as error:
        from dledger_py.cli.suggestions import with_suggestions

        shown = with_suggestions(error, sys.argv[1:] if arguments is None else arguments)
        text = StringIO()
        shown.show(text)
        click.echo(hide_secrets(text.getvalue()), err=True, nl=False)  # It quotes arguments.
        sys.exit(error.exit_code)
    except click.Abort, KeyboardInterrupt:
        sys.exit(INTERRUPTED)
    except BaseExceptionGroup as errors:  # A nursery wraps KeyboardInterrupt in an exception group.
        if errors.subgroup(KeyboardInterrupt) is None:
            raise
        sys.exit(INTERRUPTED)
    except Exception as error:
        description = describe(error)
        if description is None:
            raise
        code, message = description
        fail(message, code)
    sys.exit(code if isinstance(code, int) else DONE)


def _flush_output(failure_code: int) -> None:
    """Write what is left in the buffer of standard output, and exit if that fails."""
    if sys.stdout is None or sys.stdout.closed:
        return
    try:
        sys.stdout.flush()
    except OSError as error:
        # Python would try to write the rest again when it exits.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        if isinstance(error, BrokenPipeError):  # A reader may close the pipe, as `head` does.
            sys.exit(failure_code)
        fail(f"cannot write the output: {error.strerror}", failure_code)


def _lack_of_space(error: BaseException) -> OSError | None:
    """Return the error of a write that found no space, which a nursery may have wrapped."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error if isinstance(error, OSError) and error.errno in _OUT_OF_SPACE else None


def _buffer_output() -> None:
    """Give standard output a line buffer if `PYTHONUNBUFFERED` has left it without a buffer.

    A signal, such as that of Ctrl-Z, can end a write early. Only a buffer then writes the rest.
    """
    stream = sys.__stdout__
    if stream is not None and stream is sys.stdout and isinstance(stream.buffer, RawIOBase):
        sys.stdout = open(  # noqa: SIM115
            stream.fileno(),
            mode="w",
            buffering=1,
            encoding=stream.encoding,
            errors=stream.errors,
            closefd=False,
        )
