"""The table that the data plane's benchmarks print."""

from __future__ import annotations

from benchmarks.support.data_plane_report import table

FIGURES = {
    "direct": {"requests/s": [100_000.0, 110_000.0, 90_000.0]},
    "haproxy": {"requests/s": [20_000.0, 10_000.0, 30_000.0], "CPU-s per 10k requests": [0.4, 0.5, 0.3]},
    "lictor": {"requests/s": [30_000.0, 29_000.0, 90_000.0], "CPU-s per 10k requests": [0.2, 0.1, 0.3]},
}


def test_the_table_has_medians_and_ratios_to_other_proxies() -> None:
    assert table(FIGURES) == (
        "|  | requests/s | CPU-s per 10k requests |\n| --- | --- | --- |\n"
        "| direct | 100,000 |  |\n| HAProxy pair | 20,000 | 0.4 |\n| Lictor pair | 30,000 | 0.2 |\n"
        "| Lictor pair / HAProxy | 1.50 | 0.50 |\n"
    )
