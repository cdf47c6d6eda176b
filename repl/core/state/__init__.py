"""The running state of a volume: its peers, commits, syncs and invariants."""
