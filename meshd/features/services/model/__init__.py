"""The settings, records and backends of services. No I/O."""
