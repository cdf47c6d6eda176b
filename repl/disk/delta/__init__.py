"""Files that keep a volume's old blocks (docs/internals/snapshot-format.md)."""
