"""Certificates: the CA that issues them, and the files that a node loads."""
