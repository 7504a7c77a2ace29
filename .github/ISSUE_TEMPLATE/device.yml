name: Device report
description: Tell us whether the kernels work on your GPU or CPU. A report without failures helps too.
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
        Run `paramserver doctor --report`, which takes a few minutes, and attach the file `paramserver-report.json`.
        If the command does not find your device, paste its output, and say which OpenCL driver you have installed.
    validations:
      required: true
