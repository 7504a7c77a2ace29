{{- if gt (len .Release.Name) 40 }}
{{- fail "the release's name becomes part of host names: use at most 40 characters" }}
{{- end }}
{{- if not .Values.run.args }}
{{- if or .Values.run.cluster .Values.run.files }}
{{- fail "set run.args to the arguments of `paramserver train`" }}
{{- end }}
apiVersion: v1
kind: ConfigMap
{{ include "paramserver.metadata" (list . "config") }}
data:
  {{- include "paramserver.environment" . | nindent 2 }}
{{- if not .Values.existingSecret }}
{{- $old := (lookup "v1" "Secret" .Release.Namespace (print .Release.Name "-secret")).data | default dict }}
---
apiVersion: v1
kind: Secret
{{ include "paramserver.metadata" (list . "secret") }}
  annotations:
    # ZooKeeper's volumes outlive the release, and only these credentials open its znodes.
    helm.sh/resource-policy: keep
data:
  secret: {{ get $old "secret" | default (randAlphaNum 48 | b64enc) }}
  status-token: {{ get $old "status-token" | default (randAlphaNum 48 | b64enc) }}
  zookeeper-auth: {{ get $old "zookeeper-auth" | default (print "paramserver:" (randAlphaNum 32) | b64enc) }}
{{- end }}
{{- end }}
