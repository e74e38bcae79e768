"""Reads a directory or a prefix of S3 as the archive of a data set.

Hard links become separate files. Pipes, sockets, devices, names that begin with `.wh.` and files
that change during the import are refused. Each version has its own modification time, so that
caches such as that of `datasets.load_dataset` notice a new version.
"""
