"""The third replica of a volume. See docs/internals/three-replicas.md."""
