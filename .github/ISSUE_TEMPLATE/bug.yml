name: Bug report
description: Something fails, hangs or gives a wrong result.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Please report a vulnerability privately, as SECURITY.md describes. Never paste a cluster's secret.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the command, its output and its exit code. For a cluster, add the output of `paramserver status`.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How can we reproduce it?
      description: Give the smallest recipe or script that shows it, and say how the peers were started.
  - type: textarea
    id: report
    attributes:
      label: Your machine
      description: >-
        Run `paramserver doctor --report`, and attach the file `paramserver-report.json` that it writes.
        The file has versions and devices, but no paths, addresses or names of hosts and users.
        If the command writes no file, paste its output.
    validations:
      required: true
