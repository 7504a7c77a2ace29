apiVersion: v2
name: paramserver
description: A standing paramserver cluster with ZooKeeper, or one training run
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.29.0-0"
