"""The lane's rules, each by itself."""
