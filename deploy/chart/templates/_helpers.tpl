{{/* The labels of a component. Takes (list $ COMPONENT). */}}
{{- define "paramserver.labels" -}}
app.kubernetes.io/name: paramserver
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The name and the labels of a component's object. Takes (list $ COMPONENT). */}}
{{- define "paramserver.metadata" -}}
metadata:
  name: {{ (first .).Release.Name }}-{{ last . }}
  labels:
    {{- include "paramserver.labels" . | nindent 4 }}
{{- end }}

{{/* The release whose Secret and ConfigMap the pods use. */}}
{{- define "paramserver.cluster" -}}
{{ .Values.run.cluster | default .Release.Name }}
{{- end }}

{{/* A pod template up to its containers. Takes (list $ COMPONENT VALUES). */}}
{{- define "paramserver.pod" -}}
{{- $ := index . 0 }}
{{- $component := list $ (index . 1) }}
{{- $own := index . 2 -}}
metadata:
  labels:
    {{- include "paramserver.labels" $component | nindent 4 }}
  annotations:
    {{- if has (index . 1) (list "shard" "worker") }}
    checksum/config: {{ include "paramserver.environment" $ | sha256sum | quote }}
    {{- /* An admission webhook may rewrite the container's own image. */}}
    paramserver/image: {{ $.Values.image | quote }}
    {{- end }}
    {{- with $own.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  enableServiceLinks: false
  # As PID 1, a process would ignore SIGTERM while it starts.
  shareProcessNamespace: true
  terminationGracePeriodSeconds: {{ $.Values.terminationGracePeriodSeconds }}
  securityContext: {{ toJson $.Values.podSecurityContext }}
  imagePullSecrets: {{ toJson $.Values.imagePullSecrets }}
  nodeSelector: {{ toJson $own.nodeSelector }}
  tolerations: {{ toJson $own.tolerations }}
  {{- if has (index . 1) (list "shard" "zookeeper") }}
  {{- $selector := dict "matchLabels" (include "paramserver.labels" $component | fromYaml) }}
  {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
  affinity:
    podAntiAffinity:
      {{- if eq $.Values.antiAffinity "required" }}
      requiredDuringSchedulingIgnoredDuringExecution:
        - {{ toJson $term }}
      {{- else }}
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm: {{ toJson $term }}
      {{- end }}
  {{- end }}
{{- end }}

{{- define "paramserver.containerSecurity" -}}
securityContext:
  allowPrivilegeEscalation: false
  capabilities:
    drop: [ALL]
{{- end }}

{{/* The image of a container that runs paramserver. */}}
{{- define "paramserver.image" -}}
image: {{ required "set image to one that you built from deploy/Dockerfile" .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
{{ include "paramserver.containerSecurity" . }}
{{- end }}

{{- define "paramserver.secretVolume" -}}
name: secret
secret:
  secretName: {{ .Values.existingSecret | default (printf "%s-secret" (include "paramserver.cluster" .)) }}
  defaultMode: 288 # 0440
{{- end }}

{{/* Nested or dotted configuration keys as environment variables. Takes (list PREFIX KEYS). */}}
{{- define "paramserver.variables" -}}
{{- $prefix := first . }}
{{- range $key, $value := last . }}
{{- $name := print $prefix ($key | upper | replace "." "__") }}
{{- if kindIs "map" $value }}
{{- include "paramserver.variables" (list (print $name "__") $value) }}
{{- else }}
{{ $name }}: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
{{- end }}
{{- end }}
{{- end }}

{{/* What every process needs to join the cluster. */}}
{{- define "paramserver.environment" -}}
{{- $servers := list }}
{{- range $index := until (int .Values.zookeeper.replicas) }}
{{- $servers = append $servers (printf "%s:2181" (include "paramserver.zookeeperHost" (list $ $index))) }}
{{- end }}
{{- $keys := dict "cluster.name" .Release.Name "cluster.secret_file" "/run/secrets/paramserver/secret" }}
{{- $_ := set $keys "cluster.zookeeper.address" (.Values.zookeeper.address | default (join "," $servers)) }}
{{- if .Values.zookeeper.auth }}
{{- $_ := set $keys "cluster.zookeeper.auth_file" "/run/secrets/paramserver/zookeeper-auth" }}
{{- end }}
{{- if not .Values.existingSecret }}
{{- $_ := set $keys "status.token_file" "/run/secrets/paramserver/status-token" }}
{{- end }}
{{- $ours := include "paramserver.variables" (list "PARAMSERVER_" $keys) | fromYaml }}
{{- $theirs := include "paramserver.variables" (list "PARAMSERVER_" .Values.config) | fromYaml }}
{{- merge $theirs $ours | toYaml }}
{{- end }}

{{/* The DNS name of a ZooKeeper server. Takes (list $ INDEX). */}}
{{- define "paramserver.zookeeperHost" -}}
{{- $name := print (first .).Release.Name "-zookeeper" -}}
{{ $name }}-{{ last . }}.{{ $name }}.{{ (first .).Release.Namespace }}.svc
{{- end }}

{{/* The rest of a peer's pod. Takes (list $ ARGUMENTS RESOURCES THREADS). */}}
{{- define "paramserver.peer" -}}
{{- $ := index . 0 -}}
automountServiceAccountToken: false
containers:
  - name: peer
    {{- include "paramserver.image" $ | nindent 4 }}
    command: [paramserver]
    args:
      {{- toYaml (index . 1) | nindent 6 }}
      - --name=$(POD_NAME)
      - --set=cluster.host=$(POD_IP)
      - --set=cluster.port=7000
      - --set=status.host=0.0.0.0
      - --set=status.port=8080
    envFrom:
      - configMapRef: { name: {{ $.Release.Name }}-config }
      {{- with $.Values.envFrom }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
    env:
      - name: POD_NAME
        valueFrom: { fieldRef: { fieldPath: metadata.name } }
      - name: POD_IP
        valueFrom: { fieldRef: { fieldPath: status.podIP } }
      {{- $threads := index . 3 }}
      {{- /* The libraries would otherwise start a thread for each core of the node. */}}
      {{- range list "POCL_MAX_PTHREAD_COUNT" "OMP_NUM_THREADS" "OPENBLAS_NUM_THREADS" }}
      - { name: {{ . }}, value: {{ quote $threads }} }
      {{- end }}
      {{- with $.Values.env }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
    ports:
      - { name: peer, containerPort: 7000 }
      - { name: status, containerPort: 8080 }
    # A new pod first compiles its kernels.
    startupProbe:
      httpGet: { path: /readyz, port: status }
      periodSeconds: 2
      timeoutSeconds: 5
      failureThreshold: 300
    # A degraded cluster's peers stay ready: otherwise one missing replica would halt every rollout.
    readinessProbe:
      httpGet: { path: /readyz, port: status }
      periodSeconds: 5
      timeoutSeconds: 5
    # This does not depend on ZooKeeper, whose outage must restart no peer.
    livenessProbe:
      httpGet: { path: /livez, port: status }
      periodSeconds: 10
      timeoutSeconds: 10
      failureThreshold: 6
    resources: {{ toJson (index . 2) }}
    volumeMounts:
      - { name: secret, mountPath: /run/secrets/paramserver, readOnly: true }
      - { name: home, mountPath: /srv }
volumes:
  - {{- include "paramserver.secretVolume" $ | nindent 4 }}
  - { name: home, emptyDir: {} }
{{- end }}

{{/* Lets node drains evict one pod of a component at a time. Takes (list $ COMPONENT). */}}
{{- define "paramserver.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "paramserver.metadata" . }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "paramserver.labels" . | nindent 6 }}
{{- end }}

{{/* Fails if peers of this image would meet peers of another, even ones that are still stopping. */}}
{{- define "paramserver.refuseMixedImages" -}}
{{- if and (not .Values.stopped) (ne .Values.image .Values.rollingImage) }}
{{- range (lookup "v1" "Pod" .Release.Namespace "").items }}
{{- $image := dig "annotations" "paramserver/image" $.Values.image .metadata }}
{{- $isOurs := eq (dig "labels" "app.kubernetes.io/instance" "" .metadata) $.Release.Name }}
{{- if and $isOurs (ne $image $.Values.image) (not (has .status.phase (list "Failed" "Succeeded"))) }}
{{- fail (printf "pod %s still runs %s: upgrade with stopped=true and wait for the pods to end, or set rollingImage=%s if both images have the same version of paramserver" .metadata.name $image $.Values.image) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
