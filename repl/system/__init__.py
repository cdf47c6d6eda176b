"""This process and this machine: background work, the log, helper programs, boot id and disks."""
