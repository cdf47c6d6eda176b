"""The lane on real daemons."""
