"""The `dledger log` commands, which work on data directories and backups."""
