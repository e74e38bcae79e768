apiVersion: v2
name: prism
description: Self-hosted, distributed runtime for untrusted code
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.25.0-0"
