"""Connections between nodes: dialling, the preamble, TLS, frames, and why a connection failed."""
