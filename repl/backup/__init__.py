"""Backups of volumes, in a directory or on S3. `docs/internals/backup-format.md` has the rules."""
