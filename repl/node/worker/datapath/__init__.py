"""The hot path: carries out the core's outbox on sockets and disks."""
