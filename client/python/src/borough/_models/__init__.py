"""Documents as pydantic models and dataclasses. Only this package imports pydantic.

Pydantic's JSON is made for showing a value to others: it masks secrets, and need not read back. These modules keep its
form, and repair or refuse what it would lose.
"""

from .model import Model
from .patches import Patcher

__all__ = ["Model", "Patcher"]
