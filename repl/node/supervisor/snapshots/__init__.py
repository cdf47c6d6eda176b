"""The supervisor's part of snapshots: filesystems, programs, several volumes, the schedule."""
