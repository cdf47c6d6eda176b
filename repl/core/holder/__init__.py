"""The one node whose device may use the volume."""
