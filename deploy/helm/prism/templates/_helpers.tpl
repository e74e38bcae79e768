{{/* Labels that select the pods of a component: (list $ "control"). */}}
{{- define "prism.selector" -}}
app.kubernetes.io/name: prism
app.kubernetes.io/instance: {{ (index . 0).Release.Name }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{/* Labels of an object: (list $ "control"). */}}
{{- define "prism.labels" -}}
{{ include "prism.selector" . }}
app.kubernetes.io/version: {{ (index . 0).Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ (index . 0).Release.Service }}
helm.sh/chart: prism-{{ (index . 0).Chart.Version }}
{{- end }}

{{/* Host name of a control node: (list $ 0). */}}
{{- define "prism.control" -}}
{{- $name := (index . 0).Release.Name -}}
{{ $name }}-control-{{ index . 1 }}.{{ $name }}-control.{{ (index . 0).Release.Namespace }}.svc
{{- end }}

{{/* Addresses of the first control nodes: (list $ COUNT PORT). */}}
{{- define "prism.controls" -}}
{{- $addresses := list -}}
{{- range $index := until (int (index . 1)) -}}
{{- $addresses = append $addresses (printf "%s:%v" (include "prism.control" (list (index $ 0) $index)) (index $ 2)) -}}
{{- end -}}
{{ join "," $addresses }}
{{- end }}

{{/* Settings of all pods: (list $ "control" .Values.control). */}}
{{- define "prism.pod" -}}
{{- $values := (index . 0).Values -}}
# Kubernetes would set variables that look like settings of Prism, such as PRISM_CONTROL_PORT.
enableServiceLinks: false
{{- if and $values.nodeGroups (eq (index . 1) "control") }}
serviceAccountName: {{ (index . 0).Release.Name }}-control
{{- else }}
automountServiceAccountToken: false
{{- end }}
{{- with $values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
{{- with (index . 2).nodeSelector }}
nodeSelector: {{ toYaml . | nindent 2 }}
{{- end }}
{{- with (index . 2).tolerations }}
tolerations: {{ toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* Settings of the container of a daemon: (list $ "control" .Values.control). */}}
{{- define "prism.container" -}}
{{- $image := (index . 0).Values.image -}}
image: "{{ $image.repository }}:{{ $image.tag | default (index . 0).Chart.AppVersion | include "prism.text" }}"
imagePullPolicy: {{ $image.pullPolicy }}
resources: {{ toYaml (index . 2).resources | nindent 2 }}
{{- end }}

{{/* A value as text. Helm reads numbers in files as floats, and would write 1000000 as 1e+06. */}}
{{- define "prism.text" -}}
{{ kindIs "float64" . | ternary (toJson .) (toString .) }}
{{- end }}

{{/* The flags in the values of a component, as arguments. A list repeats a flag, and null omits it. */}}
{{- define "prism.flags" -}}
{{- range $flag, $value := .flags }}
{{- if not (kindIs "invalid" $value) }}
{{- range kindIs "slice" $value | ternary $value (list $value) }}
- {{ printf "--%s=%s" $flag (include "prism.text" .) | quote }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- define "prism.token-secret" -}}
{{ .Values.control.tokenSecret | default (printf "%s-token" .Release.Name) }}
{{- end }}

{{/* The certificate of a pod. Renewed files are used without a restart. */}}
{{- define "prism.tls-arguments" -}}
- --tls-ca=/tls/ca.crt
- --tls-cert=/tls/tls.crt
- --tls-key=/tls/tls.key
{{- end }}

{{- define "prism.tls-volume" -}}
- name: tls
  secret:
    secretName: {{ (index . 0).Release.Name }}-{{ index . 1 }}-tls
    defaultMode: 0440
{{- end }}

{{/* What control nodes and gateways may do: nothing but use the network and their disk. */}}
{{- define "prism.restricted-pod" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 8008
  runAsGroup: 8008
  fsGroup: 8008
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "prism.restricted-container" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}
