"""Inspects what consumer groups read. `dledger_py.admin.groups` changes the groups."""
