"""The core's side of the lane."""
