"""The NBD client side of an attachment."""
