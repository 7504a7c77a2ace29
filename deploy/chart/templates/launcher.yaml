{{- $launcher := list . "launcher" }}
{{- if or .Values.launcher.create .Values.run.args }}
apiVersion: v1
kind: ServiceAccount
{{ include "paramserver.metadata" $launcher }}
  annotations: {{ toJson .Values.launcher.annotations }}
{{- end }}
{{- if or .Values.launcher.create (and .Values.run.args (not .Values.run.cluster)) }}
---
# What `--on kubernetes` needs.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "paramserver.metadata" $launcher }}
rules:
  - { apiGroups: [batch], resources: [jobs], verbs: [create, list, patch, deletecollection] }
  - { apiGroups: [""], resources: [secrets], verbs: [create] }
  - { apiGroups: [""], resources: [pods, events, resourcequotas], verbs: [list] }
  - { apiGroups: [""], resources: [pods/log], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "paramserver.metadata" $launcher }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ .Release.Name }}-launcher
subjects:
  {{- range append .Values.launcher.serviceAccounts (print .Release.Name "-launcher") }}
  - { kind: ServiceAccount, name: {{ quote . }}, namespace: {{ quote $.Release.Namespace }} }
  {{- end }}
{{- end }}
