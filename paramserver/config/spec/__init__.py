"""Specifications of tables, optimizers, learning rate schedules and training runs."""
