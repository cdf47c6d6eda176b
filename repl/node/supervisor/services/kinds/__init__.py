"""The four kinds of services: `mount:`, `unit:`, `ip:` and `command:`."""
