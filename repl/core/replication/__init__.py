"""A write from its acceptance to its reply, and the stream that a secondary applies."""
