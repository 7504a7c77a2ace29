{{- if not .Values.run.args }}
{{- $shard := list . "shard" }}
{{- include "paramserver.refuseMixedImages" . }}
apiVersion: v1
kind: Service
{{ include "paramserver.metadata" $shard }}
spec:
  clusterIP: None
  selector:
    {{- include "paramserver.labels" $shard | nindent 4 }}
  ports:
    - { name: status, port: 8080 }
---
# In a rollout, a StatefulSet lets each shard hand off its slices before it stops the next.
apiVersion: apps/v1
kind: StatefulSet
{{ include "paramserver.metadata" $shard }}
spec:
  serviceName: {{ .Release.Name }}-shard
  replicas: {{ .Values.stopped | ternary 0 .Values.shards.replicas }}
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "paramserver.labels" $shard | nindent 6 }}
  template:
    {{- include "paramserver.pod" (list . "shard" .Values.shards) | nindent 4 }}
      {{- include "paramserver.peer" (list . (list "start") .Values.shards.resources 1) | nindent 6 }}
---
{{ include "paramserver.disruptionBudget" $shard }}
{{- end }}
