"""Lists and changes single jobs: waiting retries, scheduled messages and dead letters."""
