"""The subcommands of ``paramserver`` that need models, datasets or recipes."""
