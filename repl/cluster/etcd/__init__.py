"""The client for etcd, which holds the catalogue and is the arbiter of automatic failover."""
