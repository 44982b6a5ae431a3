"""Maintains the group time: a shared clock that tolerates a wrong wall clock on one member.

`group_clock` computes the group time, `channel` reads the clocks of the other members, `saved_time`
preserves the time across a restart, and `monitor` keeps the time up to date.

See also: docs/decisions/group-time.md.
"""
