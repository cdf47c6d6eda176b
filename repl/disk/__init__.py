"""What a node keeps on its disks: replicas, and the old blocks of snapshots and undo versions."""
