"""Disk images into and out of volumes, and copies of volumes. See docs/internals/images.md."""
