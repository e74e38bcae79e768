{{- if not .Values.control.tokenSecret }}
{{- $name := include "prism.token-secret" . }}
{{- $known := lookup "v1" "Secret" .Release.Namespace $name }}
# The first token of an operator. Gateways use it, and so does prismctl in their containers.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{ include "prism.labels" (list $ "control") | nindent 4 }}
data:
  token: {{ if $known }}{{ $known.data.token }}{{ else }}{{ randAlphaNum 40 | b64enc }}{{ end }}
{{- end }}
