"""Diagnosis of this host and others: doctor, trace and ping."""
