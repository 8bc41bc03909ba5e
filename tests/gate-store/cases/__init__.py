"""Each case gets a service whose job is bound and has no gates yet, and an empty history."""
