"""The sync of a device before its node loses the volume. See docs/internals/holder.md."""
