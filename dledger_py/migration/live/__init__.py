"""Moves the traffic of one broker group to another while both are running.

Either group may be Apache RocketMQ or dledger-py. No state is kept outside the cluster: the
settings of each topic in the two groups show how far the migration has progressed.

See also: `steps` has the operator's steps, `status` decides whether the source can be stopped, and
docs/guide/migration/live.md is the guide.
"""
