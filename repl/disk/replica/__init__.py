"""The files of one replica: its backing, metadata, digests and snapshots."""
