{{- with .Values.networkPolicy }}
{{- if .enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $.Release.Name }}-control
  labels: {{ include "prism.labels" (list $ "control") | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{ include "prism.selector" (list $ "control") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 4200}]
      from:
        - podSelector:
            matchLabels: {{ include "prism.selector" (list $ "control") | nindent 14 }}
    - ports: [{port: 8008}]
      from:
        {{- range list "control" "agent" "gateway" }}
        - podSelector:
            matchLabels: {{ include "prism.selector" (list $ .) | nindent 14 }}
        {{- end }}
        - podSelector:
            matchLabels: {prism-client: "true"}
        {{- with .clients }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    {{- with .monitoring }}
    - ports: [{port: 9420}]
      from: {{ toYaml . | nindent 8 }}
    {{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $.Release.Name }}-agent
  labels: {{ include "prism.labels" (list $ "agent") | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{ include "prism.selector" (list $ "agent") | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{port: 7117}]
      from:
        - podSelector:
            matchLabels: {{ include "prism.selector" (list $ "control") | nindent 14 }}
        # Agents read the data of images from each other.
        - podSelector:
            matchLabels: {{ include "prism.selector" (list $ "agent") | nindent 14 }}
        # Gateways and clients send commands and files straight to agents.
        - podSelector:
            matchLabels: {{ include "prism.selector" (list $ "gateway") | nindent 14 }}
        - podSelector:
            matchLabels: {prism-client: "true"}
        {{- with .clients }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    - ports: [{port: 7118}]
      from:
        - podSelector:
            matchLabels: {{ include "prism.selector" (list $ "gateway") | nindent 14 }}
    {{- with .monitoring }}
    - ports: [{port: 9421}]
      from: {{ toYaml . | nindent 8 }}
    {{- end }}
  egress:
    - ports: [{port: 8008}]
      to:
        - podSelector:
            matchLabels: {{ include "prism.selector" (list $ "control") | nindent 14 }}
    - ports: [{port: 7117}]
      to:
        - podSelector:
            matchLabels: {{ include "prism.selector" (list $ "agent") | nindent 14 }}
    - ports: [{port: 53, protocol: UDP}, {port: 53}]
      to:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: kube-system}
        {{- with .dns }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    - to:
        - ipBlock:
            cidr: 0.0.0.0/0
            except: {{ toYaml .blocked | nindent 14 }}
{{- if $.Values.gateway.replicas }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $.Release.Name }}-gateway
  labels: {{ include "prism.labels" (list $ "gateway") | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{ include "prism.selector" (list $ "gateway") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 8080}]
      from:
        - podSelector:
            matchLabels: {prism-client: "true"}
        {{- with concat .web .monitoring }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
{{- end }}
{{- end }}
