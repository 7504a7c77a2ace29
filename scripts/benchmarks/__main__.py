"""Entry point of ``scripts/bench``."""

import signal


def main() -> None:
    """Run the CLI. During the slow imports, Ctrl-C exits without a traceback."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    from scripts.benchmarks.cli import main as run

    run()


if __name__ == "__main__":
    main()
