"""SandboxFusion's `/run_code`, with which trainers compute rewards for code (docs/adr/0240)."""
