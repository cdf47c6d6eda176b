"""Taking backups: from a snapshot into a store, on command or by a volume's schedule."""
