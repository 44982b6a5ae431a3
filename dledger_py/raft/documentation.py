"""Formats the rule tables as Markdown for docs/development/consensus.md.

Run `python -m dledger_py.raft.documentation` to print them.
"""

from dledger_py.raft.roles import ROLES
from dledger_py.raft.rules import RULES, STALE
from dledger_py.raft.types import MESSAGES


def rule_table() -> str:
    """Return a Markdown table with one row per message type.

    Each row lists the rule for each role, and the rule for a message from an older term.
    """
    rows = [
        ["message", *(role.__name__ for role in ROLES), "any, of an older term"],
        *(
            [
                message.__name__,
                *(_format_rule_name(RULES[role, message].__name__) for role in ROLES),
                _format_rule_name(STALE[message].__name__),
            ]
            for message in MESSAGES
        ),
    ]
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
    lines = [
        "| " + " | ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)) + " |"
        for row in rows
    ]
    lines.insert(1, "|" + "|".join("-" * (width + 2) for width in widths) + "|")
    return "\n".join(lines) + "\n"


def _format_rule_name(name: str) -> str:
    return "·" if name == "ignore" else name.replace("_", " ")


if __name__ == "__main__":
    print(rule_table(), end="")
