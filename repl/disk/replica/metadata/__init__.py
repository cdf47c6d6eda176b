"""The metadata file: its format, crash-safe commits and recovery."""
