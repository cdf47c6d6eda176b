"""Moving a replica to a third node, or replacing a lost one."""
