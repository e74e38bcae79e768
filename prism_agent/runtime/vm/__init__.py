"""The runtime `vm`: each sandbox is a virtual machine of QEMU (docs/adr/0160).

What users of a machine can notice, besides docs/sandboxes/runtimes.md:

- Its address is 198.18.2.15. In a private network, it accepts up to 256 TCP connections at once,
  which seem to come from its own address. A connection to a port without a program is accepted, and
  then reset.
- Before Linux 6.6, a guest refuses shared mappings of files in volumes with the newer `virtiofsd`.
  SQLite needs them for its write-ahead log.
- A stopped machine is booted, without its programs, for a commit, a diff, a read of its files and
  its last step. To read a snapshot, a node boots up to four machines of 384 MiB, which the
  scheduler does not count.
- Steps and diffs leave out device files. With the image `host`, the mount point in
  `/usr/lib/modules` shows as a change.
- An init system's command ends with 0 after `poweroff`, and with 129 after `reboot`. The sandbox
  keeps running.
- A save waits up to 5 s until the machine has all input of its commands, and then fails. It also
  fails if the memory limit was lowered since the boot.
- A copy with memory gets a larger disk or more processors at its next boot. It resumes with its
  programs or fails, and never boots without them. Its node keeps the snapshot's data until the copy
  is deleted or restored.
"""
