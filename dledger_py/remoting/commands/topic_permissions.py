"""The bits of a topic's `perm` field, which appears in its settings and in its route."""

PERM_INHERIT = 1
PERM_WRITE = 2
PERM_READ = 4
