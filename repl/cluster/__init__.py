"""A cluster of nodes: setting it up, its catalogue of volumes, and the client for its etcd."""
