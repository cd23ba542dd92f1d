from ._drift import Drift as Drift
from ._drift import compare as compare
from ._explanations import permutation_importance as permutation_importance
from ._explanations import shap_values as shap_values
from ._profile import Profile as Profile
from ._profile import profile as profile
from ._report import write_report as write_report
