"""Builds policies from one-line descriptions: `[Default] Allow Pub,Sub Topic:orders [sources]`."""

from dledger_py.remoting.commands.access import AclInfo, PolicyEntryInfo, PolicyInfo


def acl(*lines):
    return AclInfo(policies=tuple(map(_policy, lines)))


def _policy(line):
    decision, actions, resource, *sources = line.removeprefix("Default ").split()
    entry = PolicyEntryInfo(
        resource=resource, actions=actions.split(","), source_ips=sources, decision=decision
    )
    kind = "Default" if line.startswith("Default") else "Custom"
    return PolicyInfo(policy_type=kind, entries=(entry,))
