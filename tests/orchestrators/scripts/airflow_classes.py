"""Classes whose `execute` would come before that of PoolMixin. Prints why each is refused."""

from airflow.providers.standard.operators.bash import BashOperator

from raftkv.integrations.airflow import PoolMixin

for bases, body in (((BashOperator, PoolMixin), {}), ((PoolMixin,), {"execute": lambda self, context: None})):
    try:
        type(PoolMixin)("Wrong", bases, body)
    except TypeError as error:
        print(error)
