"""The subcommands of ``paramserver`` and ``node`` that need models, datasets or recipes."""
