"""The daemon's HTTP servers: the control API with its event streams, and the metrics."""
