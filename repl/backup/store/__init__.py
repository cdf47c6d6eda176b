"""A store: its objects and their format, its key, and its back ends for a directory and S3."""
