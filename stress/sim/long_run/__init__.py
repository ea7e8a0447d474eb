"""Simulates 54 days of one world under the real recovery policy. Everything around the policy is a model."""
