"""The cluster's catalogue on real daemons, with a real etcd."""
