"""The settings, records and backends of services. No I/O.

spec.py validates settings, records.py builds records, and table.py lists services with their backends.
checkspec.py parses health checks, and checkinput.py also accepts Docker's and Kubernetes' forms.
"""
