"""Takes from a helper process all rights that its work does not need (docs/adr/0257)."""
