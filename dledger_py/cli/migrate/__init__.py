"""The `dledger migrate` commands."""
