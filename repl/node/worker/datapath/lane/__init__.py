"""The worker's side of the lane: when it runs, the sockets that it borrows, and its hand-overs."""
