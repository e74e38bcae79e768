# A cluster of three control nodes, an agent and a gateway on one machine:
#
#   make image
#   docker compose -f deploy/compose.yaml up -d           # or podman-compose
#   docker compose -f deploy/compose.yaml exec gateway prismctl run uname -a
#
# The control nodes make their certificates and tokens themselves. The agent and the gateway read theirs from the
# volume of node1.
name: prism

x-daemon: &daemon
  image: ${PRISM_IMAGE:-localhost/prism}
  restart: always

x-control: &control
  <<: *daemon
  command: [prismd]
  depends_on:
    secrets-key: {condition: service_completed_successfully}

x-control-settings: &control-settings
  PRISM_BOOTSTRAP_EXPECT: "3"
  PRISM_JOIN: node1:4200,node2:4200,node3:4200
  PRISM_AGENT: "false"
  PRISM_SECRETS_KEY: /key/secrets.key

services:
  # Creates the key that encrypts secrets on the disks of the control nodes.
  secrets-key:
    image: ${PRISM_IMAGE:-localhost/prism}
    user: "0"
    network_mode: none
    volumes: [secrets-key:/key]
    command:
      - sh
      - -euc
      - |
        [ -s /key/secrets.key ] || head -c 32 /dev/urandom | base64 | install -o prism -m 600 /dev/stdin /key/secrets.key

  node1:
    <<: *control
    environment: {<<: *control-settings, PRISM_NAME: node1}
    volumes: [node1:/var/lib/prism, secrets-key:/key:ro]
  node2:
    <<: *control
    environment: {<<: *control-settings, PRISM_NAME: node2}
    volumes: [node2:/var/lib/prism, secrets-key:/key:ro]
  node3:
    <<: *control
    environment: {<<: *control-settings, PRISM_NAME: node3}
    volumes: [node3:/var/lib/prism, secrets-key:/key:ro]

  agent:
    <<: *daemon
    command: [prism-agent]
    depends_on: [node1]
    # The agent isolates sandboxes itself: it creates namespaces, cgroups, mounts and loop devices, which
    # an ordinary container may not. The sandboxes do not get these rights. They end with this container,
    # but keep their files.
    user: "0"
    privileged: true
    environment:
      PRISM_NAME: worker1
      PRISM_ADVERTISE: agent:7117
      PRISM_CONTROL: node1:8008,node2:8008,node3:8008
      PRISM_JOIN_TOKEN_FILE: /node1/agent.token
    volumes:
      - agent:/var/lib/prism
      - node1:/node1:ro
      # The disks of sandboxes are new loop devices, which a container does not see otherwise.
      - /dev:/dev

  gateway:
    <<: *daemon
    command: [prism-gateway, --listen=0.0.0.0:8080, --insecure, --wait-for-token]
    # As root, it builds templates as the user nobody, who cannot read the volume.
    user: "0"
    depends_on: [node1]
    # Only this machine can connect. For others, put a proxy with TLS in front of it.
    ports: ["127.0.0.1:8080:8080"]
    environment: # prismctl in this container uses it too
      PRISM_API: node1:8008,node2:8008,node3:8008
    volumes: [node1:/var/lib/prism:ro]

volumes:
  secrets-key:
  node1:
  node2:
  node3:
  agent:
