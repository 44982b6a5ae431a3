"""The `dledger admin` commands."""
