"""What commands show: output, progress, confirmations and exit codes."""
