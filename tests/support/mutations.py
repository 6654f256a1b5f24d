"""Generated input for parsers: valid samples with random damage."""

import random
from collections.abc import Iterator, Sequence


def mutations(samples: Sequence[str], pieces: Sequence[str], count: int) -> Iterator[str]:
    """Yield samples in which spans are deleted, copied, or replaced by pieces, which may repeat many times."""
    chance = random.Random(1)
    for _ in range(count):
        text = chance.choice(samples)
        for _ in range(chance.randint(1, 3)):
            start = chance.randint(0, len(text))
            end = start + chance.choice((0, 0, 0, 1, 5, len(text)))
            piece = chance.choice(pieces) * (5000 if chance.random() < 0.03 else 1)
            copy = text[chance.randint(0, start) : start]
            text = text[:start] + chance.choice((piece, piece, copy, "")) + text[end:]
        yield text
