# A release is a standing cluster, or one training run if run.args is set.

# Required: an image built from deploy/Dockerfile.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# Stop all shards and workers, and keep ZooKeeper and the Secret. Only what is in cluster.storage
# survives. The image of a standing cluster can change only while it is stopped, because peers of two
# releases may refuse each other; see docs/how-to/upgrade.md.
stopped: false
# An image that may replace the running one pod by pod, because it has the same version of paramserver.
rollingImage: ""

# A Secret with the keys `secret` and, if zookeeper.auth is true, `zookeeper-auth` (user:password).
# If empty, one is generated and kept across upgrades. Tools that only render the chart, such as
# `helm template` and Argo CD, cannot keep it: give them an existing one.
existingSecret: ""

# More configuration keys for every peer and driver, such as `cluster.replicas: 3`.
config: {}
# More environment variables for them, such as an object store's credentials.
env: []
envFrom: []

# Seconds for a stopped pod to drain: at least twice cluster.recovery_timeout.
terminationGracePeriodSeconds: 150
# "preferred" or "required": keep shards, and ZooKeeper servers, on different nodes.
antiAffinity: preferred

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  seccompProfile:
    type: RuntimeDefault

# Shards hold the weights in memory.
shards:
  replicas: 3
  resources:
    requests: { cpu: 1, memory: 1Gi }
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []

# Workers compute gradients.
workers:
  replicas: 2
  # Cores to request per worker, and threads to compute with.
  cpus: 2
  # 0 or 1: a worker computes on one GPU.
  gpus: 0
  gpuResource: nvidia.com/gpu
  resources:
    requests: { memory: 2Gi }
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []

zookeeper:
  # An existing ensemble, as in "zk1:2181,zk2:2181/lab". If empty, the release runs its own.
  address: ""
  # Restrict the cluster's znodes to the credentials in the Secret.
  auth: true
  image: zookeeper:3.9
  replicas: 3
  storage: 1Gi
  storageClassName: ""
  resources:
    requests: { cpu: 100m, memory: 512Mi }
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []

launcher:
  # Create the service account RELEASE-launcher, with which a pod can use `--on kubernetes`. It can
  # create Jobs, and through them read every Secret of the namespace.
  create: false
  # More service accounts of this namespace to grant the same Role, such as a notebook's.
  serviceAccounts: []
  # Annotations of the service account, such as a cloud role for an object store.
  annotations: {}

run:
  # The arguments of `paramserver train`. The pod's disk is temporary: use an object store for --output.
  args: []
  # Files by name, such as a recipe, which appear in /run/files.
  files: {}
  # The release of a standing cluster to train on. If empty, the run starts its own peers.
  cluster: ""
  # How often a failed driver is replaced, if args has --resume auto. Evictions do not count.
  backoffLimit: 20
  ttlSecondsAfterFinished: 86400
  resources:
    requests: { cpu: 1, memory: 2Gi }
  podAnnotations:
    cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
  nodeSelector: {}
  tolerations: []
