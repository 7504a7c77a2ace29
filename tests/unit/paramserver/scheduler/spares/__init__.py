"""Tests of the policy for spares."""
