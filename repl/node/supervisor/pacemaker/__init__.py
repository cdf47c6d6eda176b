"""The daemon's side of `[failover] engine = "pacemaker"`."""
