"""Runs Apache's unmodified remoting clients under faults and measures their pauses."""
