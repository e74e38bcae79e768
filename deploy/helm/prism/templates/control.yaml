{{- $labels := list $ "control" }}
{{- $component := list $ "control" .Values.control }}
{{- $founders := int .Values.control.founders }}
{{- $replicas := int .Values.control.replicas }}
{{- if and $replicas (gt $founders $replicas) }}
{{- fail (printf "the cluster would wait forever for %d pods: set control.founders to %d, like control.replicas" $founders $replicas) }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-control
  labels: {{ include "prism.labels" $labels | nindent 4 }}
spec:
  # Each control node has a DNS name, also while the cluster is not yet ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ include "prism.selector" $labels | nindent 4 }}
  ports:
    - {name: raft, port: 4200}
    - {name: grpc, port: 8008}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-control
  labels: {{ include "prism.labels" $labels | nindent 4 }}
spec:
  # The others must be a majority.
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "prism.selector" $labels | nindent 6 }}
---
# Read when a pod starts. A change replaces no pods.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-control
  labels: {{ include "prism.labels" $labels | nindent 4 }}
data:
  founders: {{ $founders | quote }}
  join: {{ include "prism.controls" (list $ ($founders | default $replicas) 4200) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-control
  labels: {{ include "prism.labels" $labels | nindent 4 }}
spec:
  replicas: {{ $replicas }}
  serviceName: {{ .Release.Name }}-control
  # They form the cluster together. Upgrades still replace one after the other.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "prism.selector" $labels | nindent 6 }}
  template:
    metadata:
      labels: {{ include "prism.labels" $labels | nindent 8 }}
    spec:
      {{- include "prism.pod" $component | nindent 6 }}
      {{- include "prism.restricted-pod" . | nindent 6 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{ include "prism.selector" $labels | nindent 20 }}
      containers:
        - name: prismd
          {{- include "prism.container" $component | nindent 10 }}
          {{- include "prism.restricted-container" . | nindent 10 }}
          env:
            - name: PRISM_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: PRISM_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: FOUNDERS
              valueFrom: {configMapKeyRef: {name: {{ .Release.Name }}-control, key: founders}}
            - name: PRISM_JOIN
              valueFrom: {configMapKeyRef: {name: {{ .Release.Name }}-control, key: join}}
          command:
            - /usr/bin/tini
            - --
            - sh
            - -euc
            # The number of the pod decides whether it forms the cluster or joins it.
            - |
              if [ "${PRISM_NAME##*-}" -lt "$FOUNDERS" ]; then
                export PRISM_BOOTSTRAP_EXPECT="$FOUNDERS"
              fi
              exec prismd "$@"
            - prismd
          args:
            - --advertise=$(PRISM_NAME).{{ .Release.Name }}-control.{{ .Release.Namespace }}.svc
            - --raft=0.0.0.0:4200
            - --api=0.0.0.0:8008
            - --metrics=0.0.0.0:9420
            - --data-dir=/var/lib/prism
            - --log-format=json
            - --agent=false
            - --operator-token-file=/token/token
            - --secrets-key=/secrets-key/secrets.key
            {{- include "prism.tls-arguments" . | nindent 12 }}
            {{- if .Values.nodeGroups }}
            - --tls-ca-key=/authority/tls.key
            {{- end }}
            {{- include "prism.flags" .Values.control | nindent 12 }}
          ports:
            - {name: raft, containerPort: 4200}
            - {name: grpc, containerPort: 8008}
            - {name: metrics, containerPort: 9420}
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
          # Reading a large state takes time.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            initialDelaySeconds: 60
            timeoutSeconds: 10
            # A loop that stands still does not handle SIGTERM.
            terminationGracePeriodSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /var/lib/prism}
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: token, mountPath: /token, readOnly: true}
            - {name: secrets-key, mountPath: /secrets-key, readOnly: true}
            {{- if .Values.nodeGroups }}
            - {name: authority, mountPath: /authority, readOnly: true}
            {{- end }}
            - {name: tmp, mountPath: /tmp}
      volumes:
        {{- include "prism.tls-volume" $labels | nindent 8 }}
        - name: token
          secret:
            secretName: {{ include "prism.token-secret" . }}
            defaultMode: 0440
        - name: secrets-key
          secret:
            secretName: {{ .Values.control.secretsKey | default (printf "%s-secrets-key" .Release.Name) }}
            defaultMode: 0440
        {{- if .Values.nodeGroups }}
        - name: authority
          secret:
            secretName: {{ .Release.Name }}-authority
            items: [{key: tls.key, path: tls.key}]
            defaultMode: 0440
        {{- end }}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.control.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.control.storage.size }}
