{{- if .Values.tls.certManager }}
{{- $name := .Release.Name }}
# An authority for this cluster only: it proves roles, and not the names of hosts.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-root
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-authority
spec:
  isCA: true
  commonName: Prism {{ $name }}
  secretName: {{ $name }}-authority
  duration: 87600h
  # A renewal must keep the key, or the pods would no longer trust each other's certificates.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {name: {{ $name }}-root}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-authority
spec:
  ca: {secretName: {{ $name }}-authority}
{{- range list "control" "agent" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ . }}
spec:
  secretName: {{ $name }}-{{ . }}-tls
  dnsNames: [{{ . }}.prism]
  duration: 2160h
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {name: {{ $name }}-authority}
{{- end }}
{{- end }}
