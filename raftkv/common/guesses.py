"""Adds advice to the errors that the names and arguments of redis-py and python-etcd3 cause.

A wrong guess raises the exception that Python raises anyway, with a longer message. Both decorators return the type
that they get, so type checkers still reject the guess. The advice is in other_clients.py, which is imported at the
first wrong guess.
"""

import sys
from functools import wraps
from importlib import import_module
from types import ModuleType
from typing import Any, Callable, Iterable, NoReturn, TypeVar, cast

Class = TypeVar("Class", bound=type)
Method = TypeVar("Method", bound=Callable[..., Any])


def advice_for(subject: str, names: Iterable[str]) -> str:
    """Return the sentences that continue the error for these names of a subject in the table, or ""."""
    try:
        from raftkv.common.other_clients import ADVICE
    except ImportError:  # `hasattr` must also work while the interpreter exits
        return ""
    wanted = set(names)
    return "".join(f". {text}" for known, text in ADVICE[subject].items() if wanted.intersection(known.split()))


def with_advice(error: AttributeError, subject: str, name: str) -> AttributeError:
    """Add the advice for a missing attribute to its error, and return that."""
    if not name.startswith("_") and (advice := advice_for(subject, [name])):
        error.args = (f"{error}{advice}",)
        # Python would search `obj` for a similar name, and suggest `get` for `set`. It fills in only unset fields.
        error.name = name
        error.obj = None
    return error


def advise_on_call(module_name: str) -> None:
    """Let a call of this submodule of raftkv raise Python's TypeError with the advice for its name."""

    class Module(ModuleType):
        def __call__(self, *args: object, **options: object) -> NoReturn:
            advice = advice_for("module", [module_name.rpartition(".")[2]])
            raise TypeError(f"'module' object is not callable{advice}")

        def __reduce__(self) -> tuple[object, ...]:
            # cloudpickle sends this module with any code that has the names `raftkv` and `client`. By itself, it can
            # send only objects whose type is exactly ModuleType.
            return import_module, (module_name,)

    sys.modules[module_name].__class__ = Module


def advises_on_names(subject: str) -> Callable[[Class], Class]:
    """Decorate a class, so that its objects answer the wrong names of this subject in the table."""

    def decorate(cls: Any) -> Any:
        def missing(self: Any, name: str) -> Any:
            """Raise AttributeError, with advice for a name of redis-py or python-etcd3."""
            if inherited := _inherited(cls, self, "__getattr__"):
                return inherited(name)
            try:
                # Python has discarded the first error, which can be that of a property. Only a second try shows it.
                return self.__getattribute__(name)
            except AttributeError as error:
                if not hasattr(type(self), name):
                    with_advice(error, subject, name)
                raise

        _add_method(cls, "__getattr__", missing)
        if subject == "client":
            _refuse_operator(cls, "__getitem__", "is not subscriptable")
            _keep_uniterable(cls)
            _refuse_operator(cls, "__setitem__", "does not support item assignment")
            _refuse_operator(cls, "__delitem__", "does not support item deletion")
        return cls

    return decorate


def _refuse_operator(cls: type, name: str, problem: str) -> None:
    def refuse(self: object, *args: object) -> object:
        """Raise TypeError, with the method to call instead."""
        if inherited := _inherited(cls, self, name):
            return inherited(*args)
        raise TypeError(f"{type(self).__name__!r} object {problem}{advice_for('client', [name])}")

    _add_method(cls, name, refuse)


def _keep_uniterable(cls: Any) -> None:
    """Let `iter` go on raising TypeError, which `__getitem__` would prevent. Prefect's `map` relies on that error."""

    def init_subclass(subclass: Any, /, **options: object) -> None:
        super(cls, subclass).__init_subclass__(**options)
        # The None below must not hide the method of a base class that comes after `cls`.
        if subclass.__iter__ is None and (inherited := _inherited(cls, subclass, "__iter__")):
            subclass.__iter__ = inherited

    cls.__iter__ = None
    cls.__init_subclass__ = classmethod(init_subclass)


def _inherited(cls: type, self: object, name: str) -> Any:
    """The method that a subclass has from a base class after `cls`, and that ours must not hide. Or None."""
    return getattr(super(cls, self), name, None)


def _add_method(cls: type, name: str, method: Callable[..., Any]) -> None:
    method.__name__ = name
    method.__qualname__ = f"{cls.__qualname__}.{name}"
    setattr(cls, name, method)


def advises_on_arguments(method: Method) -> Method:
    """Decorate a method, so that it answers the wrong arguments that the table has under its name.

    It is not for generators, because `inspect` would not recognize the wrapper as one.
    """
    code = method.__code__

    # This is a plain function also for a coroutine function. So the call still raises, and not only its `await`.
    @wraps(method)
    def call(*args: Any, **options: Any) -> Any:
        try:
            return method(*args, **options)
        except TypeError as error:
            # An error from the method's body has a further frame.
            if error.__traceback__ is not None and error.__traceback__.tb_next is None:
                surplus = ["*"] if len(args) > code.co_argcount else []
                if advice := advice_for(f"{code.co_name}()", [*options, *surplus]):
                    error.args = (str(error).partition(". Did you mean")[0] + advice,)
            raise

    return cast(Method, call)


def mark_coroutine_wrappers(cls: type) -> None:
    """Let `inspect` and mocks recognize the `async` methods of this class that `advises_on_arguments` has wrapped.

    The decorator does not do that itself, because blocking programs load these methods too, and `inspect` is large.
    """
    import inspect

    for base in cls.__mro__:
        for member in vars(base).values():
            is_wrapper = inspect.isfunction(member) and member.__globals__ is globals()
            if is_wrapper and inspect.iscoroutinefunction(getattr(member, "__wrapped__", None)):
                inspect.markcoroutinefunction(member)
