from ._profile import Drift as Drift
from ._profile import Profile as Profile
from ._profile import compare as compare
from ._profile import profile as profile
from ._report import write_report as write_report
