"""The duties of a leader, the forwarding of writes to it, and leadership transfers."""
