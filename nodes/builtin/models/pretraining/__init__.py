"""Greedy layer-wise pretraining with RBMs or autoencoders (Hinton et al. 2006; Bengio et al. 2007)."""
