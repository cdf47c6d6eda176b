"""Getting data back: into a file, onto a volume or a standby, or for a whole cluster."""
