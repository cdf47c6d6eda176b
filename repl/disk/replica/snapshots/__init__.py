"""The files of one node's snapshots of a volume (docs/internals/snapshot-format.md)."""
