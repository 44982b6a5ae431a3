"""The life of a process that is not a member of its broker group: it waits to be added.

- `founding` keeps a process from founding a group that already exists.
- `watch` finds out whether the group has removed this process, and who may administer it.
- `removal_record` keeps that knowledge for offline tools.
- `discarding` deletes the data of a removed member.
"""
