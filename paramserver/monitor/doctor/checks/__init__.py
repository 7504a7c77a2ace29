"""The checks that ``paramserver doctor`` runs on this machine.

Each check reports to a `Findings` object. The checks of a cluster are in `doctor.cluster`.

- `versions`, `system` and `names` check the installation. `versions` is the simplest example.
- `ports` and `network` check loopback connections and measure their speed.
- `devices` verifies and benchmarks each device, and `tune` autotunes it.
"""
