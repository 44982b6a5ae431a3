"""Decides whether a member is configured to lead in the place of another. It does no I/O.

The leader's own configuration decides how the whole broker group treats clients. Moves, switches
and the health check therefore apply the same rules.
"""

import json
from collections.abc import Mapping
from typing import Final, Self

from attrs import Factory, frozen

from dledger_py.remoting.commands.sites import SiteStatus

FILE_SETTINGS: Final = ("access.mode", "cluster_name", "delay_levels", "flush")
"""The settings that should be the same on all members, and that the log does not record."""

BUCKET_SETTINGS: Final = ("archive.bucket", "archive.prefix")
"""The settings that may differ between the sites, because a site may use a replica."""

SITE_SETTINGS: Final = (*BUCKET_SETTINGS, "namesrv", "stable_address")

NOT_REGISTERED: Final = "is not registered with any name server; check its namesrv and cluster key"

DISK_LOW: Final = "has a nearly full disk, and would reject sends; free some space"

_ACCESS_MODES: Final = {"disabled": 0, "permissive": 1, "enforcing": 2}


@frozen
class Profile:
    """What a member reports about its configuration. Earlier releases report only a part."""

    settings: Mapping[str, str] = Factory(dict)
    is_registered: bool | None = None
    """Whether a name server has accepted the member, or None if it is unknown or has not tried."""

    @classmethod
    def of_runtime(cls, runtime: Mapping[str, str]) -> Self:
        is_registered = {"true": True, "false": False}.get(runtime.get("isRegistered", ""))
        return cls(json.loads(runtime.get("memberSettings", "{}")), is_registered)

    @classmethod
    def of_status(cls, status: SiteStatus) -> Self:
        return cls(status.settings, status.is_registered)

    def to_runtime(self) -> dict[str, str]:
        return {
            "memberSettings": json.dumps(dict(self.settings)),
            "isRegistered": "" if self.is_registered is None else str(self.is_registered).lower(),
        }

    def differences(self, leader: "Profile") -> tuple[str, ...]:
        """Return the settings whose difference from the leader's is unlikely to be intended."""
        return tuple(
            name
            for name, own in self.settings.items()
            if name in leader.settings and _differs(name, own, leader.settings[name])
        )

    def objection(self, leader: "Profile", *, is_same_site: bool) -> str | None:
        """Return the reason why this member must not succeed `leader`, to follow its name.

        A stricter access mode is accepted, so that a misconfigured leader can be replaced.
        """
        for name, own in self.settings.items():
            theirs = leader.settings.get(name, own)
            if name == "access.mode":
                is_harmful = _ACCESS_MODES.get(own, 0) < _ACCESS_MODES.get(theirs, 0)
            elif name in BUCKET_SETTINGS:
                has_bucket = self.settings.get("archive.bucket")
                is_harmful = bool(leader.settings.get("archive.bucket")) and (
                    own != theirs if is_same_site else not has_bucket
                )
            else:
                is_harmful = name == "cluster_name" and own != theirs
            if is_harmful:
                return f"has {name} = {own!r}, but the leader has {theirs!r}"
        if leader.is_registered and self.is_registered is False:
            return NOT_REGISTERED
        return None


def _differs(name: str, own: str, theirs: str) -> bool:
    if name == "namesrv":
        return set(own.split(",")).isdisjoint(theirs.split(","))
    if name in SITE_SETTINGS:
        return bool(own) != bool(theirs)
    return own != theirs
