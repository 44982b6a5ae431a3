"""Backs up, restores and inspects whole data directories, with both the log and the archive."""
