"""The lane in the simulator: its real rules and its real driver, on simulated sockets and disks."""
