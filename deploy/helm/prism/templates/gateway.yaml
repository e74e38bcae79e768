{{- if .Values.gateway.replicas }}
{{- $labels := list $ "gateway" }}
{{- $component := list $ "gateway" .Values.gateway }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-gateway
  labels: {{ include "prism.labels" $labels | nindent 4 }}
spec:
  selector: {{ include "prism.selector" $labels | nindent 4 }}
  ports:
    - {name: http, port: 80, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-gateway
  labels: {{ include "prism.labels" $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "prism.selector" $labels | nindent 6 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-gateway
  labels: {{ include "prism.labels" $labels | nindent 4 }}
spec:
  replicas: {{ .Values.gateway.replicas }}
  selector:
    matchLabels: {{ include "prism.selector" $labels | nindent 6 }}
  template:
    metadata:
      labels: {{ include "prism.labels" $labels | nindent 8 }}
    spec:
      {{- include "prism.pod" $component | nindent 6 }}
      {{- include "prism.restricted-pod" . | nindent 6 }}
      containers:
        - name: prism-gateway
          {{- include "prism.container" $component | nindent 10 }}
          {{- include "prism.restricted-container" . | nindent 10 }}
          # prismctl in this container uses them too.
          env:
            - name: PRISM_API
              value: {{ include "prism.controls" (list $ .Values.control.replicas 8008) }}
            - name: PRISM_GATEWAY
              value: https://{{ .Values.gateway.domain }}
            - {name: PRISM_TLS_CA, value: /tls/ca.crt}
            - name: PRISM_TOKEN
              valueFrom: {secretKeyRef: {name: {{ include "prism.token-secret" . }}, key: token}}
          args:
            - prism-gateway
            - --domain={{ .Values.gateway.domain }}
            - --listen=0.0.0.0:8080
            # The ingress controller connects without TLS. The network policy keeps others away.
            - --insecure
            - --log-format=json
            {{- include "prism.flags" .Values.gateway | nindent 12 }}
          ports:
            - {name: http, containerPort: 8080}
          # The service and the ingress controller send new requests until they know that the pod ends.
          lifecycle:
            preStop: {exec: {command: [sleep, "5"]}}
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            timeoutSeconds: 10
            # A loop that stands still does not handle SIGTERM.
            terminationGracePeriodSeconds: 5
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tls
          secret:
            secretName: {{ .Release.Name }}-control-tls
            items: [{key: ca.crt, path: ca.crt}]
        - {name: tmp, emptyDir: {}}
{{- with .Values.gateway.ingress }}
{{- if .enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $.Release.Name }}-gateway
  labels: {{ include "prism.labels" $labels | nindent 4 }}
  {{- with .annotations }}
  annotations: {{ toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with .className }}
  ingressClassName: {{ . }}
  {{- end }}
  {{- with .tlsSecret }}
  tls:
    - secretName: {{ . }}
      hosts: [{{ $.Values.gateway.domain | quote }}, "*.{{ $.Values.gateway.domain }}"]
  {{- end }}
  rules:
    {{- range list $.Values.gateway.domain (printf "*.%s" $.Values.gateway.domain) }}
    - host: {{ . | quote }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend: {service: {name: {{ $.Release.Name }}-gateway, port: {name: http}}}
    {{- end }}
{{- end }}
{{- end }}
{{- end }}
