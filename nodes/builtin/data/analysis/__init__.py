"""`paramserver analyze`: what a dataset holds, and what training would do with it."""
