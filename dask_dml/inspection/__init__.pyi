from ._drift import Drift as Drift
from ._drift import compare as compare
from ._profile import Profile as Profile
from ._profile import profile as profile
from ._report import write_report as write_report
