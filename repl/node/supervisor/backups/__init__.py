"""The schedule of backups, and the processes that the daemon runs for them."""
