"""Removes what would make two runs of a seed differ: entropy, memory addresses, and the garbage collector."""

import asyncio
import gc
import itertools
import os
import random
from functools import partialmethod
from pathlib import Path
from types import ModuleType

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, x25519

from tests.simulation.system.kernel import KERNEL

_entropy = random.Random(0)
_serials = itertools.count(1)
_slotted: dict[int, tuple[int, object]] = {}
"""The hashes of objects that cannot store their own. The objects are kept, so that no address is used again."""


def seed_everything(seed: int) -> None:
    random.seed(f"programs {seed}")
    _entropy.seed(f"entropy {seed}")
    KERNEL.random.seed(f"kernel {seed}")


def _serial_hash(instance: object) -> int:
    if (attributes := getattr(instance, "__dict__", None)) is not None:
        return attributes.setdefault("_serial_hash", next(_serials))
    return _slotted.setdefault(id(instance), (next(_serials), instance))[0]


def _struct_hash(struct: msgspec.Struct) -> int:
    """Unlike msgspec's hash, this does not depend on the address of the class, or on that of None."""
    return hash(tuple(value for value in msgspec.structs.astuple(struct) if value is not None))


class _Future(asyncio.Future):
    __hash__ = _serial_hash


class _Task(asyncio.Task):
    __hash__ = _serial_hash


def stabilize_hashes(module: ModuleType) -> None:
    """Make sets of a module's objects iterate in an order that does not depend on their addresses."""
    for value in vars(module).values():
        if not isinstance(value, type) or value.__module__ != module.__name__:
            continue
        is_struct = issubclass(value, msgspec.Struct)
        if value.__hash__ is object.__hash__ or (is_struct and not value.__struct_config__.eq):
            value.__hash__ = _serial_hash
        elif is_struct and value.__struct_config__.frozen:
            value.__hash__ = _struct_hash


def install() -> None:
    _seed_entropy()
    _seed_cryptography()
    _sort_directories()
    asyncio.tasks.Task = _Task
    asyncio.BaseEventLoop.create_future = lambda loop: _Future(loop=loop)
    gc.disable()  # it would run one process's finalizers within another
    gc.enable = lambda: None
    gc.collect = lambda generation=2: 0


def _seed_entropy() -> None:
    real_seed = random.Random.seed

    def seed(generator: random.Random, value: object = None) -> None:
        real_seed(generator, _entropy.getrandbits(64) if value is None else value)

    random.Random.seed = seed
    random.seed(0)
    random._urandom = _entropy.randbytes
    os.urandom = _entropy.randbytes


def _seed_cryptography() -> None:
    """Keys and certificates are stored, so they must repeat. TLS sessions stay random: nothing depends on them."""
    ec.generate_private_key = lambda curve: ec.derive_private_key(_entropy.getrandbits(250) + 1, curve)
    x25519.X25519PrivateKey.generate = lambda: x25519.X25519PrivateKey.from_private_bytes(_entropy.randbytes(32))
    for builder in (x509.CertificateBuilder, x509.CertificateSigningRequestBuilder):
        builder.sign = partialmethod(builder.sign, ecdsa_deterministic=True)


def _sort_directories() -> None:
    listdir = os.listdir
    glob = Path.glob
    os.listdir = lambda path=".": sorted(listdir(path))
    Path.glob = lambda path, pattern, **options: iter(sorted(glob(path, pattern, **options)))
