"""A program that follows the manual of the release keeps working."""
