"""The catalogue's entries, the nodes' reports, and the facts that follow from them directly."""
