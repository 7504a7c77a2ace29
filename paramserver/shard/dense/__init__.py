"""Updates of dense weights: BSP steps, and the pushes of SSP and ASP."""
