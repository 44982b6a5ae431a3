"""Tests of the suggestions for unknown commands, and of shell completion."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from dledger_py.cli import suggestions
from dledger_py.cli.main import cli
from tests.docs.pages import read

COMMANDS = dict(suggestions._walk(cli))


@pytest.mark.parametrize(
    "typed, first",
    [
        ("admin createTopic -t Orders", "admin updateTopic"),
        ("createtopic", "admin updateTopic"),
        ("create topic", "admin updateTopic"),
        ("topic create", "admin updateTopic"),
        ("admin create", "admin updateTopic"),
        ("admin create-consumer-group", "admin updateSubGroup"),
        ("admin listTopics", "admin topicList"),
        ("admin list", "admin topicList"),
        ("topics", "admin topicList"),
        ("admin listGroups", "admin consumerProgress"),
        ("admin describeTopic", "admin topicStatus"),
        ("admin describe group", "admin consumerProgress"),
        ("admin emptyQueue", "admin purgeQueue"),
        ("admin purge", "admin purgeQueue"),
        ("admin removeTopic", "admin deleteTopic"),
        ("admin delteTopic", "admin deleteTopic"),
        ("admin updateTopicPrem", "admin updateTopicPerm"),
        ("admin quota create", "admin quota set"),
        ("admin quota show", "admin quota list"),
        ("consumerProgress", "admin consumerProgress"),
        ("access create-user", "access add-user"),
        ("access list", "access users"),
        ("access grant", "access allow"),
        ("cluster create", "cluster up"),
        ("cluster stop", "cluster down"),
        ("cluster dwon", "cluster down"),
        ("log create", "log backup"),
        ("backup", "log backup"),
        ("log show", "log dump"),
        ("dev purge", "dev reset"),
        ("migrate live describe", "migrate live status"),
        ("helth", "health"),
    ],
)
def test_the_first_suggestion_is_what_the_user_means(dledger, typed, first):
    ended = dledger(*typed.split())

    assert 2 == ended.code
    assert f"Did you mean:\n  dledger {first}  " in ended.err


def test_a_harmless_verb_never_leads_to_a_destructive_command():
    verbs = ("create", "list", "describe", "show", "resume", "select", "rename", "resend")
    for path in suggestions.DESTRUCTIVE:
        level, _, name = path.rpartition(" ")
        for verb in verbs:
            typed = re.sub("^[a-z]+", verb, name)
            assert not suggestions.DESTRUCTIVE & {*suggestions.suggest(COMMANDS, level, typed, "")}


@pytest.mark.parametrize("typed", ["xyzzy", "", "42", "it's", "主题"])
def test_nothing_is_suggested_for_an_unrelated_name(dledger, typed):
    ended = dledger("admin", typed)

    assert (2, False) == (ended.code, "Did you mean" in ended.err)


def test_the_tables_name_existing_commands_and_all_that_delete():
    meant = {
        path for row in suggestions.MEANINGS.values() for paths in row.values() for path in paths
    }
    deleting = {path for path in COMMANDS if re.search(" (delete|remove|wipe|kill|clear)", path)}

    assert set() == (meant | suggestions.DESTRUCTIVE) - COMMANDS.keys()
    assert deleting <= suggestions.DESTRUCTIVE


def test_the_documented_commands_set_up_shell_completion():
    page = read("docs/reference/command-line.md").text
    bash = re.search(r'`(eval "[^`]*bash_source[^`]*)`', page)[1]
    request = "COMP_WORDS=(dledger admin topicL); COMP_CWORD=2; _dledger_completion dledger"
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"

    completed = subprocess.run(
        ["bash", "-c", f'{bash}; {request}; echo "$COMPREPLY"'],
        env={**os.environ, "PATH": path},
        capture_output=True,
        text=True,
        check=True,
    )

    assert "topicList\n" == completed.stdout


@pytest.mark.parametrize("shell, line", [("zsh", "compdef "), ("fish", "complete ")])
def test_the_documented_variables_print_the_scripts_for_other_shells(
    dledger, monkeypatch, shell, line
):
    page = read("docs/reference/command-line.md").text
    monkeypatch.setenv(*re.search(rf"(\w+)=({shell}_source) dledger", page).groups())

    assert line in dledger().out
