from ._minimizer import Minimizer as Minimizer
