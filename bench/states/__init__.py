"""The states in which requests leave the lane, beside an older version in the same run."""
