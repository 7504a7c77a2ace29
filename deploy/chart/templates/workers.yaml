{{- if not .Values.run.args }}
{{- $worker := list . "worker" }}
{{- $own := .Values.workers }}
{{- $resources := mergeOverwrite (deepCopy $own.resources) (dict "requests" (dict "cpu" $own.cpus)) }}
{{- $arguments := list "worker" }}
{{- if $own.gpus }}
{{- $resources = mergeOverwrite $resources (dict "limits" (dict $own.gpuResource 1)) }}
{{- /* "auto" would silently fall back to the CPU. */}}
{{- $arguments = append $arguments "--device=gpu" }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
{{ include "paramserver.metadata" $worker }}
spec:
  replicas: {{ .Values.stopped | ternary 0 $own.replicas }}
  strategy:
    # No extra GPU is needed for a rollout.
    rollingUpdate: { maxUnavailable: 1 }
  selector:
    matchLabels:
      {{- include "paramserver.labels" $worker | nindent 6 }}
  template:
    {{- include "paramserver.pod" (list . "worker" $own) | nindent 4 }}
      {{- include "paramserver.peer" (list . $arguments $resources $own.cpus) | nindent 6 }}
---
{{ include "paramserver.disruptionBudget" $worker }}
{{- end }}
