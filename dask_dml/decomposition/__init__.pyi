from ._pca import PCA as PCA
from ._pca import IncrementalPCA as IncrementalPCA
from ._pca import TruncatedSVD as TruncatedSVD
