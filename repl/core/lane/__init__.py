"""The core's side of the lane: what it may do, and catching up with what it has done."""
