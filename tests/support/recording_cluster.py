"""The cluster in memory of raftkv.testing, with a record of what the command line asks of its clients."""

import inspect
from typing import Any, Callable

import pytest

from raftkv import testing
from raftkv.api.threads_client import Client
from raftkv.common.limits import MIB, Limits


class Cluster(testing.Cluster):
    """What all clients of one test share."""

    def __init__(self, *, upkeep: bool = True, paced: bool = True, **limits: int) -> None:
        super().__init__(Limits(map_bytes=64 * MIB, **limits), upkeep=upkeep, paced=paced)
        self.error: BaseException | None = None
        """Every call raises it."""
        self.instead: dict[str, Callable[..., Any]] = {}
        """By name: what answers in place of a method, for what one member in memory cannot do."""
        self.asked: list[tuple[str, dict[str, Any]]] = []
        self.opened: list[dict[str, Any]] = []
        """The arguments of each client."""
        with pytest.MonkeyPatch.context() as patch:
            self.take_over(patch.setattr)
            self.kv = Client()
            """For the test itself."""

    def open(self, *args: Any, **options: Any) -> "Recorded":
        """In place of raftkv.Client."""
        self.opened.append(inspect.signature(Client).bind(*args, **options).arguments)
        return Recorded(self)

    def options(self, *names: str) -> list[tuple[Any, ...]]:
        """These arguments of each client."""
        return [tuple(opened[name] for name in names) for opened in self.opened]

    def was_asked(self, name: str, **arguments: Any) -> bool:
        """Whether the last call was this one, with at least these arguments."""
        return self.asked[-1][0] == name and arguments.items() <= self.asked[-1][1].items()


class Recorded:
    """A client whose calls are recorded. Their arguments have to fit the real method."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def __enter__(self) -> "Recorded":
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def __getattr__(self, name: str) -> Any:
        cluster, method = self._cluster, getattr(self._cluster.kv, name)

        def call(*args: Any, **options: Any) -> Any:
            bound = inspect.signature(method).bind(*args, **options)
            bound.apply_defaults()
            cluster.asked.append((name, {key: value for key, value in bound.arguments.items() if key != "timeout"}))
            if cluster.error is not None:
                raise cluster.error
            return cluster.instead.get(name, method)(*args, **options)

        return call if callable(method) else method
