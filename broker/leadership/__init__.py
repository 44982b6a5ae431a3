"""Leader-only tasks, forwarding of writes to the leader, and leadership transfers."""
