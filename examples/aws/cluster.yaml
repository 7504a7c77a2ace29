# A Ray cluster on AWS: an on-demand head node, and up to eight spot workers that start on demand.
# See docs/how-to/cluster-managers.md. From the repository's root:
#
#   pip wheel --no-deps --wheel-dir dist .
#   ray up examples/aws/cluster.yaml
#   ray exec examples/aws/cluster.yaml 'paramserver train mnist --on ray --peers 1:9 --cpus 4'
#   ray down examples/aws/cluster.yaml
#
# This file is checked against Ray's schema, but has never been run on AWS.
cluster_name: paramserver
max_workers: 8
idle_timeout_minutes: 5

provider:
  type: aws
  region: us-west-2
  # One zone: traffic between zones is slower, and is billed.
  availability_zone: us-west-2a
  cache_stopped_nodes: false

auth:
  ssh_user: ubuntu

docker:
  image: rayproject/ray:2.61.0-py314-cpu
  container_name: ray

head_node_type: head
available_node_types:
  head:
    # Half of the cores are for the driver. The others run one peer, which is never preempted
    # and takes over the weights if all spot workers are reclaimed at once.
    resources: {CPU: 4}
    node_config:
      InstanceType: m6i.2xlarge
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          Ebs: {VolumeSize: 200}
  spot:
    min_workers: 0
    max_workers: 8
    resources: {CPU: 4}
    node_config:
      InstanceType: m6i.xlarge
      InstanceMarketOptions: {MarketType: spot}
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          Ebs: {VolumeSize: 200}

file_mounts:
  ~/wheels: dist
  ~/examples: examples/aws

setup_commands:
  - pip install "$(ls ~/wheels/paramserver-*.whl)[ray,s3]"

head_start_ray_commands:
  - ray stop
  - >-
    ulimit -n 65536; ray start --head --port=6379 --disable-usage-stats
    --autoscaling-config=~/ray_bootstrap_config.yaml

worker_start_ray_commands:
  - ray stop
  - ulimit -n 65536; ray start --address=$RAY_HEAD_IP:6379
  - >-
    setsid --fork python ~/examples/drain_on_interruption.py $RAY_HEAD_IP:6379
    < /dev/null > ~/drain.log 2>&1
