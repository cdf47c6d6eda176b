"""Volumes as the disks of libvirt's guests. See docs/internals/libvirt.md."""
