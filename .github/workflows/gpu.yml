# Only a maintainer starts this, because a self-hosted runner must not execute a stranger's pull request.
name: GPU

on:
  workflow_dispatch:
    inputs:
      runner:
        description: The label of a Linux runner with a GPU, its OpenCL driver and Python 3.14 or newer
        default: gpu
        required: true

permissions:
  contents: read

jobs:
  gpu:
    runs-on: ${{ inputs.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: install
        run: |
          python3 -m venv .venv
          .venv/bin/pip install --constraint constraints.txt --editable ".[torch]"
      # Each later step runs even if another has failed, so that one run shows all faults.
      - name: PyTorch finds the GPU
        run: .venv/bin/python -c 'import torch; assert torch.accelerator.is_available()'
      - name: A built-in model trains on the GPU
        if: ${{ !cancelled() && steps.install.outcome == 'success' }}
        run: .venv/bin/paramserver train digits --device gpu
      - if: ${{ !cancelled() && steps.install.outcome == 'success' }}
        run: .venv/bin/paramserver doctor --report
      - if: ${{ !cancelled() && steps.install.outcome == 'success' }}
        run: scripts/test tests/device -m ''
      - uses: actions/upload-artifact@v6
        if: ${{ !cancelled() }}
        with:
          name: report
          path: paramserver-report.json
