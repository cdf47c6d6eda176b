"""Clones in the simulator: building seeds, and creating a volume from them."""
