"""The kinds of services: `mount:`, `device`, `unit:`, `ip:` and `command:`."""
