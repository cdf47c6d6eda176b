"""Releases that could not finish, and that the daemon completes. See docs/internals/holder.md."""
