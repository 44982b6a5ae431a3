"""Compares our access control with Apache's own classes on random cases.

The comparison covers policy decisions, required permissions and signatures. The intended
differences in required permissions are listed in `decision_differences.py`.
"""

import json
import subprocess
import time
from base64 import b64decode
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import compress, islice
from pathlib import Path
from random import Random
from typing import Any

import decision_cases as cases
from attrs import frozen
from decision_cases import CLUSTER, Question
from decision_differences import Needs, expected_needs
from programs import BuildFailed, Program
from scenario import Result

from dledger_py.access.permissions import required_permissions
from dledger_py.access.policies import Policies, parse_acl
from dledger_py.remoting.commands.access import AclInfo
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.signatures import compute_signature

DECISIONS, SIGNATURES, REQUESTS_PER_CODE = 10_000, 3_000, 100
PROBLEMS_MAX = 20
LIMIT_S = 180


@frozen
class Apache:
    """The access control classes that come with one version of mqadmin."""

    tool: Program
    folder: Path

    @property
    def version(self) -> str:
        return self.tool.client.title.split()[-1]

    def ask(self, questions: Sequence[Question]) -> list[Any]:
        *java, _main_class = self.tool.command(self.folder)
        done = subprocess.run(
            [*java, "interop.Decisions", CLUSTER],
            input="\n".join(map(json.dumps, questions)),
            capture_output=True,
            text=True,
            timeout=LIMIT_S,
            check=False,
        )
        lines = [line for line in done.stdout.splitlines() if line.startswith("ANSWER ")]
        if len(lines) != len(questions):
            raise BuildFailed(f"no answer to {questions[len(lines)]}:\n{done.stderr}")
        return [json.loads(line.removeprefix("ANSWER ")) for line in lines]


def compare(tool: Program, folder: Path, seed: int) -> list[Result]:
    results = []
    for title, find in (
        (f"{DECISIONS} decisions", _wrong_decisions),
        (f"needs of {len(RequestCode)} request codes", _wrong_needs),
        (f"{SIGNATURES} signatures", _wrong_signatures),
    ):
        started_at = time.monotonic()
        problems = tuple(islice(find(Apache(tool, folder), Random(seed)), PROBLEMS_MAX))
        results.append(
            Result(
                client=tool.name,
                scenario=title,
                history=None,
                duration_s=time.monotonic() - started_at,
                problems=problems,
            )
        )
    return results


def _wrong_decisions(apache: Apache, random: Random) -> Iterator[str]:
    questions = [cases.decision(random) for _ in range(DECISIONS)]
    answers = zip(questions, apache.ask(questions), strict=True)
    wrong = [question for question, allowed in answers if _allows(question) != allowed]
    if apache.version == "5.3.3":
        unexplained = _without_conflicts(apache, wrong)
        print(
            f"  5.3.3 ranks conflicting entries otherwise in {len(wrong) - len(unexplained)} cases"
        )
        wrong = unexplained
    for question in wrong:
        yield f"we {'allow' if _allows(question) else 'deny'}, Apache does not: {question}"


def _without_conflicts(apache: Apache, questions: Sequence[Question]) -> list[Question]:
    """Remove the cases in which both an Allow and a Deny of the deciding policy apply.

    Apache evaluates each entry separately to find these cases. In them, 5.3.3 prefers the shorter
    prefix and depends on the order of the entries, whereas we use the most specific entry, like
    5.5.0.
    """
    entries, alone = [], []
    for number, question in enumerate(questions):
        for policy in question["acl"]["policies"]:
            for entry in policy["entries"]:
                entries.append((number, policy["policyType"], entry["decision"]))
                only = policy | {"entries": [entry | {"decision": "Allow"}]}
                alone.append(question | {"acl": {"policies": [only]}})
    applying = defaultdict(set)
    for number, policy_type, decision in compress(entries, apache.ask(alone)):
        applying[number, policy_type].add(decision)
    return [
        question
        for number, question in enumerate(questions)
        if len(applying[number, "Custom"] or applying[number, "Default"]) < 2
    ]


def _allows(question: Question) -> bool:
    policies = Policies(parse_acl(decode_body(AclInfo, json.dumps(question["acl"]).encode())))
    return policies.allows(question["resource"], question["actions"], question["source"])


def _wrong_needs(apache: Apache, random: Random) -> Iterator[str]:
    headers = apache.ask([{"ask": "fields", "code": code} for code in RequestCode])
    questions = [
        cases.request(random, code, header)
        for code, header in zip(RequestCode, headers, strict=True)
        for _ in range(REQUESTS_PER_CODE)
    ]
    wrong: dict[int, str] = {}
    for question, answer in zip(questions, apache.ask(questions), strict=True):
        code = RequestCode(question["code"])
        frame = Frame(code=code, fields=question["fields"], body=b64decode(question["body"]))
        ours, theirs = _needs(required_permissions(frame, CLUSTER)), _needs(answer)
        if ours != expected_needs(frame, theirs, apache.version):
            wrong[code] = f"{code.name}: we need {ours}, Apache {theirs}: {frame}"
    yield from wrong.values()


def _needs(pairs: Sequence[Any]) -> Needs:
    return {(resource, " ".join(sorted(actions))) for resource, actions in pairs}


def _wrong_signatures(apache: Apache, random: Random) -> Iterator[str]:
    questions = [cases.signature(random) for _ in range(SIGNATURES)]
    for question, (sent, expected) in zip(questions, apache.ask(questions), strict=True):
        fields = question["fields"] | {"Signature": sent}
        ours = compute_signature(question["secret"].encode(), fields, b64decode(question["body"]))
        if not ours == sent == expected:
            yield f"ours is {ours}, the client's {sent}, the broker's {expected}: {question}"
