"""The commands of `replctl`, one module per subject."""
