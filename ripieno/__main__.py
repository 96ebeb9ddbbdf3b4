"""The `ripieno` command and `python -m ripieno`."""


def main() -> None:
    """Run the command that the process was started with, and exit."""
    from ripieno.orchestrator.runtime.workers.python_hash_seed import init_command

    init_command()
    from ripieno._shared.paused_gc import pause_gc

    with pause_gc():
        from ripieno.orchestrator.cli import build_command
        from ripieno.orchestrator.cli import main as command

        build_command()
    command()


if __name__ == "__main__":
    main()
