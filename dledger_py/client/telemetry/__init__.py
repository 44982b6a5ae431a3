"""Internal: metrics, traces, and the probes that an embedded cluster reads."""
