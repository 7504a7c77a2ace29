"""One run with real processes for each main use of the product; part of the default tier.

Each of these tests takes seconds, so there are only about ten. Further cases go to tests/system.
"""
