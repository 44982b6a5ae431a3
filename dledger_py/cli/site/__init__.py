"""The `dledger site` commands."""
