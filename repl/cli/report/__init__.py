"""The archive of `replctl report`: collecting its parts, and removing secrets from them."""
