# Claude Code and Codex, ready to work without questions: docs/guides/coding-agents.md
FROM node:22
RUN npm install --global @anthropic-ai/claude-code@2.1.358 @openai/codex@0.177.3 \
 && npm cache clean --force \
 && install -d -o node -g node /workspace

# Add the tools of your project here, while the user is root.

# As root, Claude Code refuses to skip its permission prompts.
USER node
WORKDIR /workspace

# An empty repository. A push to its branch "agent" also writes the files.
RUN git init --initial-branch agent \
 && git config receive.denyCurrentBranch updateInstead \
 && git config receive.shallowUpdate true \
 && git config --global user.name "Coding agent" \
 && git config --global user.email agent@sandbox.invalid \
 && mkdir ~/.claude ~/.codex

# Claude Code: no updates, no telemetry, and the answers to its first questions.
# It knows an approved key by the last 20 characters, here those of Prism's placeholder.
ENV CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC=1
COPY --chown=node:node <<EOF /home/node/.claude.json
{
  "hasCompletedOnboarding": true,
  "hasSeenAutoDefaultNudge": true,
  "customApiKeyResponses": {"approved": ["et-ANTHROPIC_API_KEY"]},
  "projects": {"/workspace": {"hasTrustDialogAccepted": true}}
}
EOF
COPY --chown=node:node <<EOF /home/node/.claude/settings.json
{
  "permissions": {"defaultMode": "bypassPermissions"},
  "skipDangerousModePermissionPrompt": true
}
EOF

# Codex: its own sandbox needs namespaces, which Prism's sandbox does not let it create.
# Its background server would copy 400 MB at the first start, and its plugins need more hosts.
COPY --chown=node:node <<EOF /home/node/.codex/config.toml
sandbox_mode = "danger-full-access"
approval_policy = "never"
check_for_update_on_startup = false
analytics.enabled = false
features = {daemon_auto_start = false, plugins = false, apps = false}
projects."/workspace".trust_level = "trusted"
EOF
COPY --chown=node:node <<EOF /home/node/.codex/auth.json
{"auth_mode": "apikey", "OPENAI_API_KEY": "prism-secret-OPENAI_API_KEY"}
EOF
