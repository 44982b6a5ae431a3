"""Warns about changes that delete messages or move keys, and asks for confirmation."""

import sys
from collections.abc import Sequence
from typing import Final

import click

from dledger_py.admin.queues.key_moves import KeyMove
from dledger_py.admin.retention import Shortening
from dledger_py.cli.terminal.exits import fail
from dledger_py.cli.terminal.output import hint

FORCE: Final = click.option(
    "--force",
    is_flag=True,
    help="Do not ask for confirmation if the change deletes messages or moves keys.",
)
NO_CONFIRMATION: Final = click.option("--force", is_flag=True, help="Do not ask for confirmation.")
DRY_RUN: Final = click.option(
    "--dry-run", is_flag=True, help="Show what would happen, and change nothing."
)


def confirm_changes(
    *, shortenings: Sequence[Shortening] = (), moves: Sequence[KeyMove] = (), ask: bool
) -> None:
    """Show the consequences of a change. With *ask*, exit unless the operator accepts them.

    Without a terminal, a change may move keys, but it may not delete messages.
    """
    for consequence in (*shortenings, *moves):
        hint(str(consequence))
    if not ask:
        return
    if any(shortening.messages for shortening in shortenings):
        confirm("Delete these messages permanently?", purpose="delete these messages")
    if any(move.needs_consent for move in moves):
        confirm_on_terminal("Move these keys?")


def confirm_deletion(consequence: str) -> None:
    """Show which messages a command drops, and exit unless the operator accepts that."""
    hint(consequence)
    confirm("Drop these messages?", purpose="drop these messages")


def confirm(question: str, *, purpose: str) -> None:
    """Exit unless the operator agrees. Without a terminal, exit and name the option --force."""
    if not sys.stdin.isatty():
        fail(f"nothing was changed; to {purpose}, run the command again with --force")
    if not click.confirm(question, err=True):
        fail("nothing was changed")


def confirm_on_terminal(question: str) -> None:
    """Exit if the operator disagrees. Without a terminal, continue without asking."""
    # A script that redirects standard error must not wait for an answer to a hidden question.
    if sys.stdin.isatty() and sys.stderr.isatty() and not click.confirm(question, err=True):
        fail("nothing was changed")
