"""The routes of Docker's API, with one module for each kind of resource."""
