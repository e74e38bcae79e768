"""Claude Code uses a model on this machine, and marks steps: docs/guides/coding-agents.md."""

import json

from prism_client import Prism

mark = [{"hooks": [{"type": "http", "url": "http://127.0.0.1:7000"}]}]
settings = json.dumps({"hooks": {"PostToolUse": mark, "PostToolUseFailure": mark}})

with Prism() as prism, prism.create("coding-agents", history="7d", mark_port=7000) as sandbox:
    sandbox.files.write("calc.js", "exports.add = (a, b) => a - b;\n")
    with sandbox.reverse_forward(8000) as address:
        env = {"ANTHROPIC_BASE_URL": f"http://{address}", "ANTHROPIC_API_KEY": "unused"}
        sandbox.exec(["claude", "--settings", settings, "-p", "Fix add"], env=env, check=True)
    for step in sandbox.history():
        if step.kind == "mark":
            print(step.command, step.diff().patch("/workspace"), sep="\n")
