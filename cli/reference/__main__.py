"""``python -m cli.reference`` regenerates the reference."""

from cli.reference.pages import write_all

if __name__ == "__main__":
    write_all()
