"""The generator of the tables in docs/reference."""
