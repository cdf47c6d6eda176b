"""What is left of a volume that no node serves, and how it comes back.

Its data may be on a surviving replica, in a wastebasket or in a backup.
"""
