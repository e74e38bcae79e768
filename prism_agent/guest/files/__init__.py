"""What a file call is in every runtime: its interface, and the checks of its arguments."""
