"""The Proxmox plugin against real daemons."""
