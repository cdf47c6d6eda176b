"""Measuring the space that this node's replicas take, and the blocks that they share."""
