"""What should exist in a cluster, and the decisions about it. Pure code without I/O.

`model` has the entries and the nodes' reports, and `placement` decides where replicas go.
`recovery` is for volumes that no node serves, `requests` for what an operator asks, and `views`
for what `replctl list` shows. Each imports only from those before it.
"""
