{{- if not (or .Values.run.args .Values.zookeeper.address) }}
{{- $zookeeper := list . "zookeeper" }}
{{- $own := .Values.zookeeper }}
apiVersion: v1
kind: Service
{{ include "paramserver.metadata" $zookeeper }}
spec:
  clusterIP: None
  # The servers must find each other to become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "paramserver.labels" $zookeeper | nindent 4 }}
  ports:
    - { name: client, port: 2181 }
---
apiVersion: apps/v1
kind: StatefulSet
{{ include "paramserver.metadata" $zookeeper }}
spec:
  serviceName: {{ .Release.Name }}-zookeeper
  replicas: {{ $own.replicas }}
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "paramserver.labels" $zookeeper | nindent 6 }}
  template:
    {{- include "paramserver.pod" (list . "zookeeper" $own) | nindent 4 }}
      automountServiceAccountToken: false
      containers:
        - name: zookeeper
          image: {{ $own.image | quote }}
          {{- include "paramserver.containerSecurity" . | nindent 10 }}
          command:
            - bash
            - -ec
            - |
              mkdir -p /srv/data
              echo "$((${POD_NAME##*-} + 1))" > /srv/data/myid
              cat > /srv/zoo.cfg <<END
              tickTime=2000
              initLimit=10
              syncLimit=5
              dataDir=/srv/data
              clientPort=2181
              autopurge.purgeInterval=1
              admin.enableServer=false
              4lw.commands.whitelist=srvr
              quorumListenOnAllIPs=true
              {{- range $index := until (int $own.replicas) }}
              server.{{ add1 $index }}={{ include "paramserver.zookeeperHost" (list $ $index) }}:2888:3888
              {{- end }}
              END
              exec zkServer.sh start-foreground /srv/zoo.cfg
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - { name: ZOO_LOG_DIR, value: /srv }
            - { name: ZK_SERVER_HEAP, value: "384" }
            - { name: JMXDISABLE, value: "true" }
          ports:
            - { name: client, containerPort: 2181 }
          startupProbe:
            tcpSocket: { port: client }
            periodSeconds: 2
            failureThreshold: 150
          # A server reports its mode only while it is part of a quorum.
          readinessProbe:
            exec:
              command: [bash, -c, "exec 3<>/dev/tcp/127.0.0.1/2181 && echo srvr >&3 && grep -q Mode: <&3"]
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            tcpSocket: { port: client }
            failureThreshold: 6
          resources: {{ toJson $own.resources }}
          volumeMounts:
            - { name: data, mountPath: /srv }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $own.storageClassName }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: { storage: {{ $own.storage }} }
---
{{ include "paramserver.disruptionBudget" $zookeeper }}
{{- end }}
