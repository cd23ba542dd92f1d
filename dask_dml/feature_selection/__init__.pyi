from ._scores import chi2 as chi2
from ._scores import f_classif as f_classif
from ._scores import f_regression as f_regression
from ._selectors import SelectFromModel as SelectFromModel
from ._selectors import SelectKBest as SelectKBest
from ._selectors import VarianceThreshold as VarianceThreshold
