"""What every layer builds on: background work, the log, programs, files, TLS and typed JSON."""
