"""Whether each node can serve the volume, and what follows if one cannot."""
