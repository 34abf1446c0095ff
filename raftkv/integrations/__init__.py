"""Adapters for Airflow, Celery, Dagster, filelock, OpenTelemetry and Prefect.

Each adapter needs its library, which the extra of the same name installs.
"""
