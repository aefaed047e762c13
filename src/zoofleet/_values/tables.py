"""Results as pandas DataFrames."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from zoofleet._values.outcomes import OUTCOME_KINDS
from zoofleet._values.results import Result
from zoofleet.errors import FailedPreconditionError, ZoofleetError

if TYPE_CHECKING:
    from pandas import DataFrame

__all__ = ["data_frame"]


def data_frame(value: object) -> DataFrame:
    """Return a `Result` or an outcome as a table, as their `to_pandas` describes."""
    try:
        import pandas as pd
    except ModuleNotFoundError:
        raise FailedPreconditionError("pandas is not installed: run pip install pandas") from None
    return pd.DataFrame(_columns(value))


def _columns(value: Any) -> dict[str, Any]:
    """Return the columns by name. A single value stands for all rows."""
    if not isinstance(value, Result):
        return OUTCOME_KINDS[value.field].table(value)
    names = {"item": value.item_id, "model": value.model}
    if value.model_name:
        names["model_name"] = value.model_name
    if isinstance(value.outcome, ZoofleetError):
        return names | {"error": [str(value.outcome)]}
    return names | _columns(value.outcome) | {"error": None}
