"""Sockets and the event loop: listening, handshake slots, TCP state, sendfile and watchdogs."""
