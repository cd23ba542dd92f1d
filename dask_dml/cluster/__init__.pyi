from ._kmeans import KMeans as KMeans
