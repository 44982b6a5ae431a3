"""Apache's unmodified remoting clients under faults: their programs, load, limits and report."""
