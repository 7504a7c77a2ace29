"""What ``scripts/simulate`` runs: the simulations of ``tests/simulation``, by seeds.

seeds       plays many, on all cores
mutations   plays them on copies of the source that each have a bug
"""
