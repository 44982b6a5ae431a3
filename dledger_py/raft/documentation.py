"""Formats the rule tables as Markdown for docs/internals/consensus.md.

Run `python -m dledger_py.raft.documentation` to print them.
"""

from dledger_py.raft import follower_log, rules
from dledger_py.raft.roles import ROLES
from dledger_py.raft.rules import RULES, STALE, Rule
from dledger_py.raft.types import MESSAGES

RULE_DESCRIPTIONS: dict[Rule, str] = {
    rules.handle_pre_vote: "grant or deny",
    rules.refuse_pre_vote: "deny",
    rules.count_pre_vote: "count the pre-vote",
    rules.handle_vote_request: "grant or deny",
    rules.refuse_vote: "deny",
    rules.count_vote: "count the vote",
    rules.retry_election_soon: "retry the election soon",
    rules.campaign_immediately: "start an election",
    rules.advance_match: "advance the match index",
    rules.probe_lower: "probe an earlier index",
    rules.ignore: "·",
    rules.impossible: "impossible",
    follower_log.handle_append_entries: "append or reject",
    follower_log.handle_too_far_behind: "resume or copy the log",
    follower_log.refuse_stale_append: "reject",
}
"""The table text for each rule."""


def rule_table() -> str:
    """Return a Markdown table with one row per message type.

    Each row lists the rule for each role, and the rule for a message from an older term.
    """
    rows = [
        ["Message", *(role.__name__ for role in ROLES), "Stale term (any role)"],
        *(
            [
                message.__name__,
                *(RULE_DESCRIPTIONS[RULES[role, message]] for role in ROLES),
                RULE_DESCRIPTIONS[STALE[message]],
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


if __name__ == "__main__":
    print(rule_table(), end="")
