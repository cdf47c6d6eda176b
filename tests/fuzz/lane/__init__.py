"""The differential fuzz targets: the same run with the lane and without it."""
