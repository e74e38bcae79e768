{{- if .Values.nodeGroups }}
{{- $account := printf "%s-control" .Release.Name }}
{{- $labels := include "prism.labels" (list $ "control") }}
{{- $templates := list }}
{{- range $name, $settings := .Values.nodeGroups }}
{{- $template := printf "%s-%s" $.Release.Name $name }}
{{- $templates = append $templates $template }}
{{- $agent := mergeOverwrite (deepCopy $.Values.agent) ($settings | default dict) }}
{{- /* A node must match all labels of a selector, so two merged selectors might match no node. */}}
{{- if hasKey ($settings | default dict) "nodeSelector" }}
{{- $_ := set $agent "nodeSelector" (merge (deepCopy ($settings.nodeSelector | default dict)) (dict "kubernetes.io/os" "linux")) }}
{{- end }}
apiVersion: v1
kind: PodTemplate
metadata:
  name: {{ $template }}
  labels: {{ include "prism.labels" (list $ "agent") | nindent 4 }}
template:
  metadata:
    labels: {{ include "prism.labels" (list $ "agent") | nindent 6 }}
    annotations:
      # Only Prism knows when an agent has no sandboxes any more. Autoscalers must not remove its machine before.
      cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
      karpenter.sh/do-not-disrupt: "true"
  spec:
    {{- include "prism.agent" (list $ "agent" $agent true) | nindent 4 }}
---
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $account }}
  labels: {{ $labels | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $account }}
  labels: {{ $labels | nindent 4 }}
rules:
  # Clients of Prism choose the template.
  - {apiGroups: [""], resources: [podtemplates], verbs: [get], resourceNames: {{ toJson $templates }}}
  - {apiGroups: [""], resources: [pods], verbs: [create, delete, list]}
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $account }}
  labels: {{ $labels | nindent 4 }}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ .Release.Namespace }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $account }}}
{{- end }}
