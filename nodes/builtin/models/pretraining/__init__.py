"""Greedy layer-wise pretraining with RBMs or autoencoders (Hinton et al. 2006; Bengio et al. 2007).

In the first epochs of a run, each hidden dense layer in turn is trained without labels. One such
layer's training is called a stage. This package plans the stages and enqueues their gradients.
`nodes.builtin.learning` calls it in place of backpropagation, and the usual optimizer applies the
gradients.

- `config` defines the recipe's `pretrain` section.
- `plan` decides which layer is trained in which epochs. Start reading there.
- `visible` chooses the units that suit each layer's inputs.
- `pretrainer` enqueues the gradient of a stage, by calling `rbm` or `autoencoder`.
- `step` has the code that both methods share, and `units` has the types of RBM units.
"""
