"""This node in the cluster: its copy of the catalogue, and making the node match it."""
