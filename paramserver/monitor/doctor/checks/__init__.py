"""The checks of ``paramserver doctor``, one module per topic."""
