"""What the settings of a container mean. Compose files and Docker's API both use these rules."""
