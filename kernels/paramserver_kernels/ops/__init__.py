"""Engine-independent operations, one family per module.

Each public function validates its arguments, raising KernelError on a shape or dtype mismatch, and
enqueues its kernels on `engine`. Arrays are float32 unless noted, and results are written to arrays
that the caller provides. The `*_reference` functions are the kernels' NumPy equivalents.
Only `codecs` works on host arrays, without an engine.
"""
