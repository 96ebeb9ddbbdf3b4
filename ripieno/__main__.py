"""The `ripieno` command and `python -m ripieno`."""


def main() -> None:
    """Run the command that the process was started with, and exit."""
    from ripieno.orchestrator.runtime.workers.python_hash_seed import init_command

    init_command()
    from ripieno.orchestrator.cli import main as command

    command()


if __name__ == "__main__":
    main()
