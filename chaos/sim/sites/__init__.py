"""Explores every state of a small group with two sites, using the product's own rules.

In each step, some members can reach each other, and the others stand still. This *side* just runs,
or an operator promotes a site, rejoins one, or removes, replaces or adds back a member. Every data
directory is kept, and may return. In a trace, `m0` is at `main`, `w0` is at `west`, and `w0'` is
the directory that replaced `w0`.

Invariants:
- Two sides accept writes only in different epochs, and no two promotions share a term. Once the
  network heals, one site stops, unless either has removed the other's leader.
- No directory votes for a candidate whose log lists another directory under that name.
- A ready standby site can be promoted, and a promoted site elects a leader.
- From every state, the manual's steps give the leader's log to every rightful member. A member is
  rightful if the leader lists its name, and either lists no other directory or has superseded it.
  A replaced directory is not rightful if its log has no directory in common with the leader's.

The product's code creates, judges and records hellos, selects the leader's next membership change,
decides who may vote and who is superseded, and performs promotions from `promote_site` down to the
Raft core. The model imitates elections, replication, who connects to whom, status responses, the
announcement of a promotion, the discovery of a removal, and the requests of the other commands.

Abstractions:
- A log has only configurations. A change commits on the whole side immediately, without a joint
  entry, and a member catches up immediately. Only a promotion's entry is ever uncommitted, no
  commit index is lost, and an election does not raise the term.
- A side has one schedule: the most recent log sends its hellos first, and leads. After each stage,
  members forget their hellos and reconnect. Before a promotion, there is no leader.
- Names within a site are interchangeable. They also break ties, so only one outcome of a tie is
  explored for each state.
- Directories with the same name have the same address, so a side has at most one of them.
- The operator reaches the whole side, and a promotion's coordinator only its own site's part.

Restrictions:
- A side is the whole group, a whole site, or a half of the last partition, with the newest
  directory of each name. Any other side, and any interrupted step, uses up one of `Bounds.faults`.
- Commands do not overlap. There are no switches, moves, additional names, rescues, restores, name
  servers, older releases, or directories that were wiped but not replaced.
- The search does not continue after a violation, not even after the known fault.

See also: tests/sites/test_quorums.py samples growth, moves and changes that an election undoes.
"""
