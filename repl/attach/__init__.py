"""A volume as a local block device and as a mounted filesystem.

Each attached volume has one monitor process, which holds the device and keeps it connected to the
daemon. The layers, from the top; each imports only those below it:

- `operations`: what `replctl` and the daemon's jobs call. `monitor_main` is the monitor's program.
- `monitor_start`, `holding`, then `daemon_volumes`: start that program, and call the daemon.
- `mount`: promote, attach and mount in one step, and the reverse. It also mounts snapshots.
- `attachments`: start, find and stop monitors.
- `monitor`: the monitor process.
- `registry`: the records under RUN/attached/.
- `kernel_nbd`, then `keeper`: attach a remote export with the kernel driver, without a monitor.
- `drivers`: create the block device, with the kernel's nbd driver or with FUSE and a loop device.
- `client`: the NBD client handshake, the FUSE relay and the overlay.
- `host`: this host's programs, mounts, processes and block devices.
"""
