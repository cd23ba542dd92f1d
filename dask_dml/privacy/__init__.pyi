from ._estimators import LinearRegression as LinearRegression
from ._estimators import LogisticRegression as LogisticRegression
from ._estimators import rebuild as rebuild
from ._table import PrivateTable as PrivateTable
