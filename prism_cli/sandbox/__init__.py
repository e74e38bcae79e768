"""The commands of `prismctl sandbox`."""
