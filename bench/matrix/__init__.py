"""Times each job through each interface, by turns with Docker and with the bare mechanism."""
