"""The interface of file calls, which all runtimes share, and the checks of their arguments."""
