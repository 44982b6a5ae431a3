"""Opens, writes and reads this member's log, and takes its snapshots."""
