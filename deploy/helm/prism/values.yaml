# docs/operations/install.md#kubernetes describes the installation, upgrades and repairs.

image:
  repository: registry.example.org/prism # your registry: `make image` builds the image
  tag: "" # default: the version of the chart
  pullPolicy: IfNotPresent
  pullSecrets: [] # names of secrets

# The certificates with which the processes of the cluster trust each other.
tls:
  # Let cert-manager create and renew them. Otherwise create these secrets yourself, with the files ca.crt,
  # tls.crt and tls.key: RELEASE-control-tls and RELEASE-agent-tls.
  certManager: false

# Control nodes: they store the state of the cluster, and decide where sandboxes run.
control:
  replicas: 3 # an odd number
  # How many pods form the cluster at the first start: at most `replicas`. Later pods join it.
  founders: 3
  storage:
    size: 10Gi
    className: "" # default: that of the Kubernetes cluster. Writes must reach an SSD in a few milliseconds.
  # Secret with the file secrets.key, which encrypts secrets on the disks: openssl rand -base64 32. Without a
  # name, the chart creates RELEASE-secrets-key. Tools that only render the chart, such as Argo CD, need a name.
  secretsKey: ""
  # Secret with the key `token`: 20 or more random characters, which become the first token of an operator. Without
  # a name, the chart creates RELEASE-token. Tools that only render the chart need a name here too.
  tokenSecret: ""
  resources:
    requests: {cpu: "1", memory: 1Gi}
    limits: {memory: 2Gi}
  flags: {} # more flags of prismd, such as batch-threshold: 100
  nodeSelector: {}
  tolerations: []

# Agents: one on each selected node. They run the sandboxes.
agent:
  # Kubernetes nodes with sandboxes. Use nodes for nothing else: the agent is privileged.
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: []
  # Directory of the node for images and the disks of sandboxes. It must not be mounted with noexec.
  dataDirectory: /var/lib/prism-agent
  # Kubernetes must know what the sandboxes may use. The limit for memory also limits all sandboxes together.
  resources:
    requests: {cpu: "1", memory: 2Gi}
  # Settings of container registries, as a TOML file. Those with private addresses, also in this Kubernetes cluster,
  # need an entry: docs/operations/storage.md#private-registries. New settings apply to new pods.
  registries: ""
  #  [registry."registry.example.com:5000"]
  # Name of a secret whose keys become environment variables of the agents, such as the credentials for the flag
  # `object-store`: docs/operations/storage.md#an-object-store. If the store has a private address, see `blocked` below.
  environmentSecret: ""
  flags: {} # more flags of prism-agent, such as egress: true. A list repeats a flag: label: [a=b, c=d]

# Agents that the cluster starts as pods when sandboxes wait, and stops afterwards. Each entry is a kind of them.
# It has the settings of `agent`. Its nodeSelector and tolerations replace those of `agent`, and its resources and
# flags are merged with them, key by key. If you remove an entry, its pods end with their sandboxes.
# The image and a secret must be ready: docs/operations/node-groups.md#kubernetes.
nodeGroups: {}
#  cpu: # prismctl node-group create cpu --provider kubernetes --option template=RELEASE-cpu --max 50
#    nodeSelector: {pool: sandboxes}
#    resources:
#      requests: {cpu: "8", memory: 32Gi}
#      limits: {memory: 32Gi}

# The gateway: HTTP for programs and browsers.
gateway:
  replicas: 2 # 0: none
  # Port 3000 of a sandbox is at 3000-SANDBOX.DOMAIN. This needs a wildcard DNS entry.
  domain: sandboxes.example.org
  resources:
    requests: {cpu: 250m, memory: 256Mi}
    limits: {memory: 2560Mi} # 512 MiB, and 256 MiB for each of --e2b-builds
  flags: {} # more flags of prism-gateway
  nodeSelector: {}
  tolerations: []
  ingress:
    enabled: false
    className: ""
    annotations: {} # such as longer timeouts, for terminals and other WebSockets
    tlsSecret: "" # certificate for DOMAIN and *.DOMAIN

networkPolicy:
  enabled: true
  # Other pods that may use the API on ports 8008 and 7117, as `from` of a NetworkPolicy. Pods of this namespace with
  # the label prism-client: "true" always may, also the gateway.
  clients: []
  # Who may use the gateway: the ingress controller.
  web: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: ingress-nginx}}}]
  # Who may read metrics, such as [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
  monitoring: []
  # The DNS servers of agents besides the pods in kube-system, as `to` of a NetworkPolicy; only port 53 is opened.
  # The default is NodeLocal DNSCache. It uses the network of its machine, so no selector of pods matches it.
  dns: [{ipBlock: {cidr: 169.254.20.10/32}}]
  # Sandboxes connect to the internet through the network of their agent, if it has the flag `egress`. These
  # addresses are never reachable for agents and sandboxes: private networks, and the cloud's metadata.
  # Agents also pull images: remove the network of your registry if it is private, and name it in agent.registries.
  blocked: [10.0.0.0/8, 100.64.0.0/10, 169.254.0.0/16, 172.16.0.0/12, 192.168.0.0/16]
