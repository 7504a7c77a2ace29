# Three peers in containers, and a run on them: `shard` hosts the coordinator and holds the weights, and two
# workers compute. In a clone of the repository:
#
#   openssl rand -hex 32 > deploy/secret; chmod 600 deploy/secret
#   mkdir -p deploy/runs; export RUN_AS=$(id -u):$(id -g)
#   docker compose -f deploy/compose.yaml up --build --detach
#   docker compose -f deploy/compose.yaml run --rm train digits --epochs 30
#   docker compose -f deploy/compose.yaml down
#
# The run's directory appears in deploy/runs.

name: paramserver

x-peer: &peer
  image: paramserver
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  user: ${RUN_AS:?set RUN_AS to the user and group that own the secret}
  secrets: [cluster]
  restart: on-failure

services:
  shard:
    <<: *peer
    hostname: shard
    command: paramserver start --embedded --listen 0.0.0.0:7000 --secret-file /run/secrets/cluster

  worker-1:
    <<: *peer
    hostname: worker-1
    depends_on: [shard]
    command: paramserver worker --join shard:7000 --listen 0.0.0.0:7000 --secret-file /run/secrets/cluster

  worker-2:
    <<: *peer
    hostname: worker-2
    depends_on: [shard]
    command: paramserver worker --join shard:7000 --listen 0.0.0.0:7000 --secret-file /run/secrets/cluster

  train:
    <<: *peer
    restart: "no"
    profiles: [train]
    volumes: [./runs:/srv/runs]
    entrypoint: >-
      paramserver train --join shard:7000 --set cluster.secret_file=/run/secrets/cluster
      --set cluster.min_workers=2
    command: digits

secrets:
  cluster:
    file: secret
