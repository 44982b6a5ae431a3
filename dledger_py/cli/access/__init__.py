"""The `dledger access` commands."""
