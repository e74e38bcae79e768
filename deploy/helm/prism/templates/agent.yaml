{{/* The pod of an agent: (list $ "agent" .Values.agent IS_IN_A_NODE_GROUP). */}}
{{- define "prism.agent" -}}
{{- $root := index . 0 }}
{{- $group := index . 3 }}
{{- include "prism.pod" . }}
{{- if $group }}
# The agent deletes its sandboxes.
terminationGracePeriodSeconds: 60
{{- end }}
containers:
  - name: prism-agent
    {{- include "prism.container" . | nindent 4 }}
    # The agent isolates sandboxes itself: it creates namespaces, cgroups, mounts and loop devices. The
    # sandboxes do not get these rights.
    securityContext:
      privileged: true
      runAsUser: 0
    env:
      - name: ADDRESS
        valueFrom: {fieldRef: {fieldPath: status.podIP}}
      - name: PRISM_ZONE
        valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
      {{- if not $group }}
      - name: NODE
        valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
      {{- end }}
    {{- with $root.Values.agent.environmentSecret }}
    envFrom:
      - secretRef: {name: {{ . }}}
    {{- end }}
    command:
      - /usr/bin/tini
      - --
      - sh
      - -euc
      {{- if $group }}
      # The agent replaces its first certificate, so it needs a copy.
      - '[ -e /tls/tls.key ] || cp /first-tls/* /tls; exec prism-agent --on-exit=delete "$@"'
      {{- else }}
      # The names of agents contain no dots, and have at most 63 characters.
      - |
        name=$(echo "$NODE" | tr . -)
        if [ ${#name} -gt 63 ]; then
          name=$(echo "$name" | cut -c -54)-$(echo "$NODE" | sha256sum | cut -c -8)
        fi
        exec prism-agent --name="$name" "$@"
      {{- end }}
      - prism-agent
    args:
      {{- if not $group }}
      - --control={{ include "prism.controls" (list $root $root.Values.control.replicas 8008) }}
      {{- end }}
      - --listen=0.0.0.0:7117
      - --advertise=$(ADDRESS):7117
      - --direct-port=7118
      - --metrics=0.0.0.0:9421
      - --data-dir=/var/lib/prism
      - --log-format=json
      {{- if $root.Values.agent.registries }}
      - --registries=/registries/registries.toml
      {{- end }}
      {{- include "prism.tls-arguments" . | nindent 6 }}
      {{- include "prism.flags" (index . 2) | nindent 6 }}
    ports:
      - {name: grpc, containerPort: 7117}
      - {name: direct, containerPort: 7118}
      - {name: metrics, containerPort: 9421}
    # A start may wait for the control nodes for a day.
    startupProbe:
      httpGet: {path: /healthz, port: metrics}
      periodSeconds: 2
      failureThreshold: 43200
    # A restart ends all sandboxes, so it waits three minutes. By then the node has lost its lease.
    livenessProbe:
      httpGet: {path: /healthz, port: metrics}
      periodSeconds: 10
      timeoutSeconds: 10
      failureThreshold: 18
      terminationGracePeriodSeconds: 5
    readinessProbe:
      httpGet: {path: /readyz, port: metrics}
      periodSeconds: 10
    volumeMounts:
      - {name: data, mountPath: /var/lib/prism}
      # The disks of sandboxes are new loop devices, which a container does not see otherwise.
      - {name: devices, mountPath: /dev}
      {{- if $group }}
      - {name: data, mountPath: /tls, subPath: tls}
      - {name: tls, mountPath: /first-tls, readOnly: true}
      {{- else }}
      - {name: tls, mountPath: /tls, readOnly: true}
      {{- end }}
      {{- if $root.Values.agent.registries }}
      - {name: registries, mountPath: /registries, readOnly: true}
      {{- end }}
volumes:
  {{- include "prism.tls-volume" . | nindent 2 }}
  - name: data
    {{- if $group }}
    emptyDir: {}
    {{- else }}
    hostPath: {path: {{ $root.Values.agent.dataDirectory }}, type: DirectoryOrCreate}
    {{- end }}
  - name: devices
    hostPath: {path: /dev}
  {{- if $root.Values.agent.registries }}
  - name: registries
    configMap: {name: {{ $root.Release.Name }}-registries}
{{- end }}
{{- end }}
{{- $labels := list $ "agent" }}
{{- $component := list $ "agent" .Values.agent }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-agent
  labels: {{ include "prism.labels" $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{ include "prism.selector" $labels | nindent 6 }}
  # Sandboxes end with the pod of their agent. So you decide when it is replaced: drain the node, and delete
  # the pod.
  updateStrategy:
    type: OnDelete
  template:
    metadata:
      labels: {{ include "prism.labels" $labels | nindent 8 }}
    spec:
      {{- include "prism.agent" (append $component false) | nindent 6 }}
{{- if .Values.agent.registries }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-registries
  labels: {{ include "prism.labels" $labels | nindent 4 }}
data:
  registries.toml: {{ .Values.agent.registries | quote }}
{{- end }}
