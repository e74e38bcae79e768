"""The disks of sandboxes and volumes: creates, mounts, copies and freezes them."""
