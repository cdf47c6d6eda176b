"""The files of one replica: its backing, metadata, digests, snapshots and undo versions."""
