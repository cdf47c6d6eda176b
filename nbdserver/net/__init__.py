"""Listening sockets and client sockets."""
