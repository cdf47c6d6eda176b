"""Growing a volume while it is served."""
