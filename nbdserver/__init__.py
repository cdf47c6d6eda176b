"""An NBD server that is independent of replication.

`Handshake` and `RequestReader` are sans-IO: they take bytes and return events or requests. `Server`
accepts clients and negotiates with them, `Connection` drives one negotiated socket, and
`FileBackend` serves a plain file. To serve other storage, implement `Backend` and pass it to
`Connection`.

All protocol rules come from the NBD specification, proto.md of the NetworkBlockDevice project.
"""
