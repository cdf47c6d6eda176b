"""Backups of volumes, in a directory or on S3. `docs/internals/backup-format.md` has the rules.

`store` keeps the objects, `history` tells how the backups in it relate, and `access` opens it.
On those build `upkeep`, `taking` and `restoring`. Each imports only from those before it.
"""
