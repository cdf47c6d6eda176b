"""Replicas that no volume uses any more: keeping them, bringing them back, and erasing them."""
