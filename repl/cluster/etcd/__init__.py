"""The client for etcd, which is the arbiter of `[failover] engine = "etcd"`."""
