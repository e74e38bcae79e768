"""Records the steps of sandboxes (docs/adr/0200).

Terms:
    step: One event in the history of a sandbox, such as a command, with the files after it.
    gap: A step whose files were not recorded, or only in part. `Step.gap` has the reason.
    stream: The steps that one sandbox has written to one log.
    base snapshot: A snapshot from which the sandbox descends. The log does not repeat its data.
    restorable: A sandbox that continues from its history on another node if its node is lost.
"""
