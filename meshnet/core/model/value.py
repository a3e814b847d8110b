"""``@value``, a fast-loading replacement for ``@dataclass(frozen=True, slots=True)``.

Start-up time matters because meshnet runs once for every pod. Importing ``dataclasses`` takes as long as starting the
interpreter (it loads inspect, ast and dis), and each class adds a millisecond. This decorator is about 50 times
cheaper. It supports positional and keyword arguments, defaults, ``__post_init__``, equality, hashing and ``match``
patterns. Type checkers treat it as a dataclass.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Any, TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True)
def value(cls: type[T]) -> type[T]:
    """Make a class frozen and slotted, with one field per annotation. Inheritance is not supported."""
    namespace: dict[str, Any] = {"__eq__": _eq, "__repr__": _repr, **cls.__dict__, **_FIXED_ATTRIBUTES}
    field_names = tuple(namespace.get("__annotations__", ()))
    namespace["_defaults"] = {name: namespace.pop(name) for name in field_names if name in namespace}
    namespace.pop("__dict__", None)
    namespace.pop("__weakref__", None)
    if namespace.get("__hash__") is None:  # a class body that defines __eq__ alone sets __hash__ to None
        namespace["__hash__"] = _hash
    namespace["__slots__"] = namespace["__match_args__"] = field_names
    namespace["_comparison_key"] = attrgetter("__class__", *field_names)
    metaclass: Any = type(cls)
    value_class: type[T] = metaclass(cls.__name__, cls.__bases__, namespace)
    return value_class


@dataclass_transform(frozen_default=True)
def rare_value(cls: type[T]) -> type[T]:
    """Like ``value``, for a class with few instances. It has no slots, because adding them creates the class again."""
    own = vars(cls)
    field_names = tuple(own.get("__annotations__", ()))
    attributes = {
        **_FIXED_ATTRIBUTES,
        "__init__": _init_without_slots,
        "__eq__": own.get("__eq__", _eq),
        "__hash__": own.get("__hash__") or _hash,
        "__repr__": own.get("__repr__", _repr),
        "__match_args__": field_names,
        "_defaults": {name: own[name] for name in field_names if name in own},
        "_comparison_key": attrgetter("__class__", *field_names),
    }
    for name, attribute in attributes.items():
        setattr(cls, name, attribute)
    return cls


def replace(instance: T, **changes: Any) -> T:
    """Return a copy of a ``@value`` instance with some fields changed. ``__post_init__`` validates the copy."""
    field_names: tuple[str, ...] = type(instance).__match_args__  # type: ignore[attr-defined]
    fields = [changes.pop(name) if name in changes else getattr(instance, name) for name in field_names]
    if changes:
        raise TypeError(f"{type(instance).__name__} has no field {', '.join(sorted(changes))}")
    return type(instance)(*fields)


class _FieldSignature:
    """Shows the fields to ``inspect.signature`` and ``help``, in place of ``*args, **kwargs``."""

    def __get__(self, instance: object, owner: Any) -> object:
        if instance is not None:
            raise AttributeError("__signature__")  # a callable instance has the signature of its __call__
        from inspect import Parameter, Signature  # the caller has already loaded it

        kind = Parameter.POSITIONAL_OR_KEYWORD
        parameters = [
            Parameter(name, kind, default=owner._defaults.get(name, Parameter.empty), annotation=annotation)
            for name, annotation in owner.__annotations__.items()
        ]
        return Signature(parameters, return_annotation=None)


def _init_without_slots(self: Any, *args: Any, **kwargs: Any) -> None:
    field_names = self.__match_args__
    fields = vars(self)
    fields.update(self._defaults)
    fields.update(zip(field_names, args))  # noqa: B905 (checked below)
    if kwargs or not len(args) <= len(field_names) == len(fields):
        values = _bind_arguments(type(self).__name__, field_names, self._defaults, args, kwargs)
        fields.update(zip(field_names, values, strict=True))
    if hasattr(self, "__post_init__"):
        self.__post_init__()


def _first_init(self: Any, *args: Any, **kwargs: Any) -> None:
    """Most classes get no instance in a run, so the first instance builds ``__init__``."""
    value_class = next(cls for cls in type(self).__mro__ if "_defaults" in vars(cls))
    value_class.__init__ = _make_init(value_class)  # type: ignore[misc]
    value_class.__init__(self, *args, **kwargs)  # type: ignore[misc]


def _make_init(value_class: Any) -> Callable[..., None]:
    """Build the ``__init__`` method for a value class.

    Unlike ``dataclasses``, this uses a closure instead of compiling source code, which saves about 4 ms at start-up.
    """
    field_names, defaults = value_class.__match_args__, value_class._defaults
    has_post_init = "__post_init__" in value_class.__dict__
    setters = [value_class.__dict__[name].__set__ for name in field_names]
    field_count = len(field_names)
    required_count = field_count
    while required_count and field_names[required_count - 1] in defaults:
        required_count -= 1
    trailing_defaults = tuple(defaults[name] for name in field_names[required_count:])

    def __init__(self: Any, *args: Any, **kwargs: Any) -> None:  # noqa: N807 (installed as a method)
        if kwargs or not required_count <= len(args) <= field_count:
            args = _bind_arguments(value_class.__name__, field_names, defaults, args, kwargs)
        elif len(args) < field_count:
            args += trailing_defaults[len(args) - required_count :]
        for set_field, field_value in zip(setters, args):  # noqa: B905 (the lengths are equal here)
            set_field(self, field_value)
        if has_post_init:
            self.__post_init__()

    return __init__


def _bind_arguments(
    class_name: str,
    field_names: tuple[str, ...],
    defaults: dict[str, Any],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
) -> tuple[Any, ...]:
    """Return all field values in order, combining positional arguments, keyword arguments and defaults.

    Raises TypeError if an argument is missing or unexpected.
    """
    if len(args) > len(field_names):
        raise TypeError(f"{class_name} takes {len(field_names)} fields, not {len(args)}")
    remaining = field_names[len(args) :]
    if unexpected := [name for name in kwargs if name not in remaining]:
        raise TypeError(f"{class_name} got unexpected or duplicate fields: {', '.join(unexpected)}")
    given = defaults | kwargs
    try:
        return (*args, *map(given.__getitem__, remaining))
    except KeyError:
        missing = [name for name in remaining if name not in given]
        raise TypeError(f"{class_name} is missing required fields: {', '.join(missing)}") from None


def _raise_frozen(self: Any, name: str, *_: Any) -> None:
    raise AttributeError(f"{type(self).__name__} is frozen: cannot modify {name}")


def _eq(self: Any, other: Any) -> Any:
    if other.__class__ is not self.__class__:
        return NotImplemented
    return self._comparison_key(self) == self._comparison_key(other)


def _hash(self: Any) -> int:
    return hash(self._comparison_key(self))


def _repr(self: Any) -> str:
    fields = ", ".join(f"{name}={getattr(self, name)!r}" for name in type(self).__match_args__)
    return f"{type(self).__name__}({fields})"


def _reduce(self: Any) -> tuple[type, tuple[Any, ...]]:
    return type(self), tuple(getattr(self, name) for name in type(self).__match_args__)


_FIXED_ATTRIBUTES = {
    "__init__": _first_init,
    "__setattr__": _raise_frozen,
    "__delattr__": _raise_frozen,
    "__reduce__": _reduce,
    "__signature__": _FieldSignature(),
}
