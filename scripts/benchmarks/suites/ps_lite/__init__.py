"""The rows of the suite ``wire`` that compare the client's public calls with ps-lite's.

rows            the cases, and the processes that each needs
workload        the tensors and ids that both sides use
client          our side
mxnet_baseline  ps-lite's side, which runs without our packages and so must not import `rows`
"""
