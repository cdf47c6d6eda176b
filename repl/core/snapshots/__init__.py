"""Taking snapshots, keeping them on both nodes, and rolling back (docs/internals/snapshots.md)."""
