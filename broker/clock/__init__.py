"""Maintains the group time: a clock shared by a broker group, which tolerates one wrong wall clock.

`group_clock` computes the group time, `channel` reads the clocks of the other members, `saved_time`
preserves the time across a restart, and `monitor` contains the task that connects them.

See also: docs/decisions/group-time.md.
"""
