"""The connections between the members of a group."""
