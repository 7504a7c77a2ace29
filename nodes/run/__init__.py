"""What runs of built-in models and runs of scripts share. It knows no model and no framework.

Start with `nodes.run.settings`, the keys of every run, and `nodes.run.session`, which takes a run from
its settings to its result. A session plans its `peers`, and then trains on a cluster that it has
`launched` or `joined`. `resume` restores the settings from a checkpoint, `options` turns them back into
command lines, and `advice` says where the time went.
"""
