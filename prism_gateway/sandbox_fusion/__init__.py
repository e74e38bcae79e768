"""SandboxFusion's `/run_code`, with which trainers compute rewards for code.

verl and Tinker score each error as 0. So the gateway itself repeats a run after a failure of the
cluster, and waits during an overload.
"""
