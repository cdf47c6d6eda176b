"""Serving clients on either node. The rules are in docs/internals/forwarding.md."""
