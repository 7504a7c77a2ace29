{{- if .Values.run.args }}
{{- $own := .Values.run }}
{{- /* The peers that the driver starts get the release's settings for workers. */}}
{{- $container := dict "name" "peer" "imagePullPolicy" .Values.imagePullPolicy "env" .Values.env "envFrom" .Values.envFrom }}
{{- $peer := dict "containers" (list $container) "imagePullSecrets" .Values.imagePullSecrets }}
{{- $peer = merge $peer (pick .Values.workers "nodeSelector" "tolerations") }}
{{- $unset := dict "runAsUser" nil "runAsGroup" nil "fsGroup" nil }}
{{- range $key, $value := .Values.podSecurityContext }}
{{- $_ := set $unset $key $value }}
{{- end }}
{{- $_ := set $peer "securityContext" $unset }}
apiVersion: v1
kind: ConfigMap
{{ include "paramserver.metadata" (list . "files") }}
data:
  peer-pod.json: {{ dict "metadata" (dict "annotations" .Values.workers.podAnnotations) "spec" $peer | toJson | quote }}
  {{- with $own.files }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
---
apiVersion: batch/v1
kind: Job
{{ include "paramserver.metadata" (list . "driver") }}
spec:
  {{- if regexMatch "(^| )--resume[ =]auto( |$)" (join " " $own.args) }}
  backoffLimit: {{ int $own.backoffLimit }}
  # With this policy, the next pod starts only after the previous one has ended.
  podFailurePolicy:
    rules:
      - { action: Ignore, onPodConditions: [{ type: DisruptionTarget, status: "True" }] }
      - { action: FailJob, onExitCodes: { operator: In, values: [1, 2] } }
  {{- else }}
  # A second attempt must not start over: it needs --resume auto.
  backoffLimit: 0
  {{- end }}
  ttlSecondsAfterFinished: {{ int $own.ttlSecondsAfterFinished }}
  template:
    {{- include "paramserver.pod" (list . "driver" $own) | nindent 4 }}
      restartPolicy: Never
      serviceAccountName: {{ .Release.Name }}-launcher
      containers:
        - name: driver
          {{- include "paramserver.image" . | nindent 10 }}
          command: [paramserver, train]
          args:
            {{- if $own.cluster }}
            {{- /* Workers then fetch the data directly, not through a shard. */}}
            - --set=cluster.host=$(POD_IP)
            {{- else }}
            - --on=kubernetes
            - --set=launch.kubernetes.image={{ .Values.image }}
            - --set=launch.kubernetes.gpu_resource={{ .Values.workers.gpuResource }}
            - --set=launch.kubernetes.pod_template=/run/files/peer-pod.json
            {{- end }}
            {{- range $own.args }}
            - {{ kindIs "string" . | ternary . (toJson .) | quote }}
            {{- end }}
          envFrom:
            {{- if $own.cluster }}
            - configMapRef: { name: {{ $own.cluster }}-config }
            {{- end }}
            {{- with .Values.envFrom }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          env:
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            {{- range $name, $value := include "paramserver.variables" (list "PARAMSERVER_" .Values.config) | fromYaml }}
            - { name: {{ $name }}, value: {{ quote $value }} }
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          resources: {{ toJson $own.resources }}
          volumeMounts:
            - { name: files, mountPath: /run/files, readOnly: true }
            - { name: home, mountPath: /srv }
            {{- if $own.cluster }}
            - { name: secret, mountPath: /run/secrets/paramserver, readOnly: true }
            {{- end }}
      volumes:
        - { name: files, configMap: { name: {{ .Release.Name }}-files } }
        - { name: home, emptyDir: {} }
        {{- if $own.cluster }}
        - {{- include "paramserver.secretVolume" . | nindent 10 }}
        {{- end }}
{{- end }}
