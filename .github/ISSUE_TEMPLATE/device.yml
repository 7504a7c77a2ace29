name: Device report
description: Tell us whether PyTorch training and the kernels work on your GPU or CPU. A report without failures helps too.
body:
  - type: input
    id: device
    attributes:
      label: Device and operating system
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: Report
      description: >-
        With PyTorch installed, run `paramserver doctor --report`, which takes a few minutes, and attach the file `paramserver-report.json`.
        For several machines, add `--hosts localhost,gpu-box`. The file has no secrets, paths or names of hosts and users.
        If the command does not find your device, paste its output, and say which driver and build of PyTorch you have installed.
    validations:
      required: true
