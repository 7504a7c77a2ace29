"""Implements the HTTP prediction service of ``paramserver serve``.

Start with `service.PredictionService`, which has the endpoints and their limits. It passes requests to
`batching.Batcher`, which groups them, and `predictor.Predictor` computes each group in one forward
pass. `costs` estimates the memory of a request beforehand. The status pages of a cluster are served by
`paramserver.monitor` instead.
"""
