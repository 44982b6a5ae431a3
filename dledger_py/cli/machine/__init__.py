"""The `dledger machine` commands."""
