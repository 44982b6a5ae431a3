"""Suggests commands for a name that does not exist, such as `createTopic` or `topics list`.

Invariant: a destructive command is suggested only if the user typed a destructive verb. Similar
spelling is not enough, because `createTopic` is closer to `deleteTopic` than to `updateTopic`.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from difflib import SequenceMatcher, get_close_matches
from typing import Final

import click

SUGGESTIONS_MAX: Final = 3

TYPO_RATIO: Final = 0.75
"""The similarity from which a word is a misspelling of another. `dwon` and `down` have 0.75."""

DESTRUCTIVE: Final = frozenset(
    {
        *("admin deleteTopic", "admin deleteSubGroup", "admin removeMember", "admin replaceMember"),
        *("admin wipeWritePerm", "admin giveUpChunk", "admin skipAccumulatedMessage"),
        *("admin resetOffsetByTime", "admin cloneGroupOffset", "admin quota clear"),
        *("admin unsubscribeGroup", "admin removeBrokerGroup", "admin retireBrokerGroup"),
        *("machine remove", "machine replace"),
        *("admin cancelJob", "admin purgeQueue", "admin discardDeadLetters"),
        *("access delete-user", "access revoke", "access deny", "dev reset", "log rescue"),
        *("cluster kill-leader", "cluster down", "migrate live switch", "migrate live undo"),
        *("cluster kill", "site switch", "site promote", "site rejoin"),
    }
)
"""The commands that delete data, remove access or interrupt service."""

_VERB_SYNONYMS: Final = {
    "create": "add new make declare",
    "grant": "permit",
    "update": "set alter edit modify change configure",
    "list": "ls ps",
    "describe": "show get info inspect view status stats find search",
    "start": "run restart resume",
    "send": "publish produce put resend redrive",
    "read": "consume receive tail peek print cat",
    "delete": "remove rm del drop destroy",
    "purge": "clear empty truncate",
    "stop": "shutdown",
    "reset": "rewind seek",
}
_DESTRUCTIVE_VERBS: Final = ("delete", "purge", "stop", "reset")

_NOUN_SYNONYMS: Final = {
    "topic": "queue",
    "group": "consumer consumergroup subgroup subscription subscriptiongroup offset lag",
    "message": "msg",
    "deadletter": "dlq",
    "user": "account",
    "policy": "policies acl permission",
    "quota": "limit",
    "member": "node broker",
    "cluster": "",
    "log": "",
    "migration": "",
}

MEANINGS: Final[Mapping[str, Mapping[str, Sequence[str]]]] = {
    "topic": {
        "create update": ("admin updateTopic",),
        "list": ("admin topicList",),
        "describe": ("admin topicStatus", "admin topicRoute", "admin topicRetention"),
        "send": ("send",),
        "read": ("consume",),
        "delete": ("admin deleteTopic",),
        "purge": ("admin purgeQueue", "admin deleteTopic"),
    },
    "group": {
        "create update": ("admin updateSubGroup",),
        "list": ("admin consumerProgress",),
        "describe": (
            *("admin consumerProgress", "admin getConsumerConfig", "admin consumerConnection"),
        ),
        "delete": ("admin deleteSubGroup",),
        "purge": ("admin purgeQueue",),
        "reset": ("admin resetOffsetByTime",),
    },
    "message": {
        "create send": ("send", "admin sendMessage"),
        "list read": ("consume", "admin printMsg"),
        "describe": ("admin locateMessage", "admin queryMsgById", "admin queryMsgByKey"),
        "delete purge": ("admin cancelJob", "admin purgeQueue"),
    },
    "deadletter": {
        "list describe read": ("admin deadLetters",),
        "send": ("admin resendDeadLetters",),
        "delete purge": ("admin discardDeadLetters",),
    },
    "user": {
        "create": ("access add-user",),
        "update": ("access update-user",),
        "list describe": ("access users",),
        "delete purge": ("access delete-user",),
    },
    "policy": {
        "create update grant": ("access allow",),
        "list describe": ("access policies",),
        "delete purge": ("access revoke",),
    },
    "quota": {
        "create update": ("admin quota set",),
        "list describe": ("admin quota list",),
        "delete purge reset": ("admin quota clear",),
    },
    "member": {
        "create": ("admin addMember",),
        "update": ("admin updateBrokerConfig",),
        "list": ("admin clusterList", "admin raftStatus"),
        "describe": ("admin brokerStatus", "admin raftStatus", "admin getBrokerConfig"),
        "start": ("broker", "cluster start"),
        "delete": ("admin removeMember",),
    },
    "cluster": {
        "create start": ("cluster up",),
        "list describe": ("cluster status", "admin clusterList", "health"),
        "delete stop": ("cluster down",),
    },
    "log": {"create": ("log backup",), "list describe read": ("log dump", "log verify")},
    "dev": {"create start": ("dev",), "delete purge": ("dev reset",)},
    "migration": {
        "create start": ("migrate live prepare", "migrate import"),
        "list describe": ("migrate live status",),
    },
}
"""The commands for each noun and verb."""

_IMPLIED_NOUNS: Final = {
    "": ("topic", "group", "cluster"),
    "admin": ("topic", "group"),
    "admin quota": ("quota",),
    "access": ("user", "policy"),
    "cluster": ("cluster",),
    "log": ("log",),
    "dev": ("dev",),
    "migrate": ("migration",),
    "migrate live": ("migration",),
}
"""What a verb without a noun refers to in each command group."""

_VERBS: Final = {
    word: verb for verb, rest in _VERB_SYNONYMS.items() for word in (verb, *rest.split())
}
_NOUNS: Final = {
    word: noun for noun, rest in _NOUN_SYNONYMS.items() for word in (noun, *rest.split())
}
_KNOWN_WORD: Final = f"({'|'.join(sorted([*_VERBS, *_NOUNS], key=len, reverse=True))})s?"


def with_suggestions(error: click.ClickException, arguments: Sequence[str]) -> click.ClickException:
    """Replace Click's error for an unknown command. Return any other error unchanged."""
    context = getattr(error, "ctx", None)
    # The error has a class of its own only from Click 8.4.
    unknown = re.fullmatch(r"No such command '(.*)'\.", error.message)
    if context is None or unknown is None:
        return error
    typed, root = unknown[1], context.find_root()
    commands = dict(_walk(root.command))
    level = context.command_path.removeprefix(root.command_path).strip()
    following = arguments[arguments.index(typed) + 1 :] if typed in arguments else ()
    paths = suggest(commands, level, typed, following[0] if following else "")
    width = max(map(len, paths), default=0)
    lines = [
        f"\n  {root.info_name} {path:{width}}  {commands[path].get_short_help_str(80)}"
        for path in paths
    ]
    question = " Did you mean:" if paths else ""
    return click.UsageError(f"{error.message}{question}{''.join(lines)}", context)


def suggest(
    commands: Mapping[str, click.Command], level: str, typed: str, next_word: str
) -> list[str]:
    """Return the paths of the commands that *typed* may mean in the group at the path *level*."""
    words = _split(typed)
    verb, noun = _first(_VERBS, words), _first(_NOUNS, words)
    is_known = all(_first(_VERBS | _NOUNS, [word]) for word in words)
    same = [path for path in commands if _squash(_name(path)) == _squash(typed)]
    nearby = [path for path in commands if path.rpartition(" ")[0] == level]
    if not next_word.startswith("-"):
        next_words = _split(next_word)
        verb, noun = verb or _first(_VERBS, next_words), noun or _first(_NOUNS, next_words)
    meant = [path for path in _meanings(level, verb, noun) if path in commands]
    candidates = (
        [path for path in same if len(words) > 1 or path in nearby],
        meant if is_known else [],
        [] if verb and is_known and level else same,
        _similar(typed, nearby, TYPO_RATIO),
        _similar(typed, list(commands), TYPO_RATIO) if len(words) > 1 else [],
        meant,
        _similar(typed, nearby, 0.6),
    )
    for paths in candidates:
        if safe_paths := [path for path in paths if _is_safe(path, typed, verb)]:
            return safe_paths[:SUGGESTIONS_MAX]
    return []


def _meanings(level: str, verb: str | None, noun: str | None) -> list[str]:
    if not (verb or noun):
        return []
    if noun:
        rows = MEANINGS[noun].items()
        return [
            path for verbs, paths in rows if (verb or "list") in verbs.split() for path in paths
        ]
    per_noun = (_meanings(level, verb, implied) for implied in _IMPLIED_NOUNS.get(level, ()))
    return list(dict.fromkeys(paths[0] for paths in per_noun if paths))


def _is_safe(path: str, typed: str, verb: str | None) -> bool:
    """Check that a command is harmless, or that the user asked for something destructive."""
    if path not in DESTRUCTIVE:
        return True
    if verb is not None:
        return verb in _DESTRUCTIVE_VERBS
    own_verb = _split(_name(path))[0]
    return SequenceMatcher(None, _split(typed)[0][: len(own_verb)], own_verb).ratio() >= TYPO_RATIO


def _similar(typed: str, paths: Sequence[str], ratio: float) -> list[str]:
    names = dict.fromkeys(_squash(_name(path)) for path in paths)
    closest = get_close_matches(_squash(typed), names, n=SUGGESTIONS_MAX, cutoff=ratio)
    return [path for name in closest for path in paths if _squash(_name(path)) == name]


def _split(text: str) -> list[str]:
    """Split a name such as `listTopics`, `list-topics` or `listtopics` into its words."""
    if match := re.fullmatch(f"{_KNOWN_WORD}(?:{_KNOWN_WORD})?", _squash(text)):
        return [word for word in match.groups() if word]
    return [word.lower() for word in re.findall("[A-Z]?[a-z]+|[A-Z]+", text)] or [text]


def _first(meanings: Mapping[str, str], words: Sequence[str]) -> str | None:
    forms = (form for word in words for form in (word, word.removesuffix("s")))
    return next((meanings[form] for form in forms if form in meanings), None)


def _squash(text: str) -> str:
    return re.sub("[-_]", "", text.lower())


def _name(path: str) -> str:
    return path.rpartition(" ")[2]


def _walk(command: click.Command, path: str = "") -> Iterator[tuple[str, click.Command]]:
    for name, child in getattr(command, "commands", {}).items():
        if not child.hidden:
            yield f"{path}{name}", child
            yield from _walk(child, f"{path}{name} ")
