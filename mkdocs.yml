site_name: paramserver
site_description: A peer-to-peer parameter server with asynchronous OpenCL workers, which keeps training when a machine fails, and also trains PyTorch and JAX scripts
use_directory_urls: false  # links also work when site/ is opened from disk

theme:
  name: material
  font: false  # the site loads nothing from other hosts
  features: [content.code.copy, navigation.footer, navigation.sections]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }

nav:
  - Overview: index.md
  - Tutorials:
      - tutorials/first-run.md
      - tutorials/fault-tolerance.md
      - tutorials/pytorch.md
      - tutorials/language-model.md
  - Pull and push from your own code:
      - how-to/client.md
      - how-to/sparse-tables.md
      - how-to/publish-weights.md
      - how-to/durable-tables.md
      - how-to/custom-task.md
  - Run a cluster:
      - how-to/operations.md
      - how-to/health.md
      - how-to/share-a-cluster.md
      - how-to/access.md
      - how-to/upgrade.md
  - Train a model on your data:
      - how-to/data.md
      - how-to/pipelines.md
      - how-to/sparse-features.md
      - how-to/images.md
      - how-to/recipes.md
      - how-to/library.md
      - how-to/models.md
      - how-to/search.md
      - how-to/devices.md
  - Train with your own script:
      - how-to/pytorch.md
      - how-to/from-ddp.md
      - how-to/pytorch-embeddings.md
      - how-to/transformers.md
      - how-to/accelerate.md
      - how-to/lightning.md
      - how-to/jax.md
  - Train on several machines:
      - how-to/ssh.md
      - how-to/project-files.md
      - how-to/cluster-managers.md
      - how-to/kubernetes.md
  - Make a run faster:
      - how-to/bottlenecks.md
      - how-to/local-steps.md
  - Resume a run, or use its model:
      - how-to/checkpoints.md
      - how-to/object-stores.md
      - how-to/new-data.md
      - how-to/serving.md
  - Move from another library:
      - how-to/from-deeplearning4j.md
      - how-to/keras.md
  - Concepts:
      - concepts/architecture.md
      - concepts/consistency.md
      - concepts/scaling.md
      - concepts/spares.md
      - concepts/slow-networks.md
      - concepts/failures.md
      - concepts/replication.md
      - concepts/cluster-identity.md
      - concepts/scripts.md
      - concepts/sparse-tables.md
      - concepts/checkpoints.md
      - concepts/data-delivery.md
      - concepts/performance.md
      - concepts/code-walkthrough.md
  - Reference:
      - reference/commands.md
      - reference/options.md
      - reference/configuration.md
      - Python API:
          - reference/training-api.md
          - reference/client-api.md
          - reference/script-api.md
          - reference/task-api.md
          - reference/errors.md
      - reference/files.md
      - reference/input-limits.md
      - reference/serving.md
      - reference/client-memory.md
      - reference/pipeline-steps.md
      - reference/ssh-hosts.md
      - reference/script-limits.md
      - reference/script-state.md
      - reference/script-checks.md
      - reference/events.md
      - reference/metrics.md
      - reference/status.md
      - reference/glossary.md
  - Development:
      - development/testing.md
      - development/simulation.md
      - development/kernels.md
      - development/releases.md

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: { permalink: true, toc_depth: 3 }
