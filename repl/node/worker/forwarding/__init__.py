"""The worker's side of `export = "any"`: the sockets and buffers around the core's gateway."""
