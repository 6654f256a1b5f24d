"""The generated sentences, tables and charts follow the figures, whichever way those fall."""

import math
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from benchmarks.pages import documents, summary
from benchmarks.pages.chart import BLUE, Bar, chart
from benchmarks.pages.origins import origin_text, setup_text, usual_setup
from benchmarks.pages.tables import Column, MissingFigure, Row, Table, markdown, number
from benchmarks.support.results import Figures, Result
from cli.compiled import ROOT

TABLE = Table(
    "Case",
    [Column("ours", "Lictor", ["theirs"]), Column("theirs", "Peer")],
    [Row("ms", "Latency"), Row("rate", "Rate", higher_is_better=True)],
)


def result(figures: Figures) -> Result:
    origin = {"release": "1.0.0", "commit": "abc", "date": "2030-01-01", "machine": "2 cores", "python": "CPython"}
    return Result(**origin, peers={}, commands=[], figures=figures)


def published_with(name: str, figures: Figures) -> dict[str, Result]:
    published = documents.read_results(ROOT)
    old = published[name]
    changed = {row: old.figures[row] | values for row, values in figures.items()}
    return published | {name: replace(old, release="1.0.0", other_load=0.0, figures=old.figures | changed)}


def ratio(column: str, value: float) -> dict[str, float]:
    return {column: value, f"{column}, lowest": value - 0.05, f"{column}, highest": value + 0.05}


def readme_rows(name: str, figures: Figures) -> list[str]:
    return summary.readme_table(summary.headlines(published_with(name, figures))).splitlines()[2:]


@pytest.mark.parametrize(
    ("ours", "latency", "rate"), [(3, "**3**", "3"), (1, "1", "**1**"), (2.001, "2", "2"), (1.999, "2", "2")]
)
def test_a_visible_loss_is_bold(ours: float, latency: str, rate: str) -> None:
    values = {"ours": ours, "theirs": 2}
    lines = markdown(TABLE, result({"ms": values, "rate": values})).splitlines()
    assert lines[2:] == [f"| Latency | {latency} | 2 |", f"| Rate | {rate} | 2 |"]


@pytest.mark.parametrize(
    ("value", "cell"),
    [(1.1, "**1.10** (1.05 to 1.15)"), (0.9, "0.90 (0.85 to 0.95)"), (1.052, "no clear difference (1.00 to 1.10)")],
)
def test_a_ratio_has_its_interval(value: float, cell: str) -> None:
    table = Table("Case", [Column("r", "Ratio", is_ratio=True)], [Row("a", "A")])
    assert markdown(table, result({"a": ratio("r", value)})).endswith(f"| A | {cell} |")
    with pytest.raises(MissingFigure):
        markdown(table, result({"a": {"r": value}}))


@pytest.mark.parametrize("figures", [{"ms": {"ours": 1, "theirs": 2}}, {"ms": {"ours": 1}, "rate": {"ours": 1}}])
def test_a_result_may_not_lack_a_row_or_column(figures: Figures) -> None:
    with pytest.raises(MissingFigure):
        markdown(TABLE, result(figures))


def test_numbers() -> None:
    values = (0, 0.504, 23.84, 100, 13838.4, math.inf)
    assert list(map(number, values)) == ["0", "0.5", "23.8", "100", "13,838", "timeout"]


def test_a_headline_claims_no_unclear_difference() -> None:
    rows = readme_rows("everyday", {"mixed": ratio("Lictor/Consul CPU µs", 1.02)})
    assert len(rows) == 5
    assert rows[2].startswith("| Writes and reads | CPU for a mix of everyday requests | about the same as Consul")


def test_the_readme_rounds_the_worst_result() -> None:
    rows = readme_rows("tcp_proxy", {"bulk": ratio("lictor/envoy CPU µs", 903.4)})
    assert rows[-1].startswith("| The worst result | CPU for a bulk transfer | 900 times that of Envoy")


@pytest.mark.parametrize(("failed", "is_ranked"), [(9, False), (200, True)])
def test_a_few_failed_calls_against_none_are_no_headline(failed: int, is_ranked: bool) -> None:
    rows = readme_rows("stalls", {"large_packets: failed small calls of 200": {"lictor": failed, "envoy": 0}})
    assert any("large packets are dropped" in row for row in rows) == is_ranked


@pytest.mark.parametrize(("ours_ms", "shown"), [(900, "900 ms"), (2500, "2.5 s")])
def test_the_ratio_of_a_start_comes_with_its_time(ours_ms: int, shown: str) -> None:
    values = {"Lictor ms": ours_ms} | ratio("Lictor/Consul ms", 50)
    rows = readme_rows("starts", {"Start of a `-dev` agent, ms": values})
    assert f"| {shown}, which is 50 times that of Consul" in rows[-1]


def test_a_section_names_only_what_differs_from_the_usual_setup() -> None:
    common = replace(result({}), peers={"Envoy": "1.0"})
    odd = replace(common, machine="8 cores", python="PyPy", peers={"Envoy": "2.0", "Lictor": "0.9"})
    usual = usual_setup([odd, common, common])
    release = "Release 1.0.0 (2030-01-01, commit abc)."
    assert setup_text(usual) == "Machine: 2 cores; CPython. Peers: Envoy 1.0."
    assert origin_text(common, usual) == release
    assert origin_text(odd, usual) == f"{release} Machine: 8 cores. PyPy. Peers: Envoy 2.0, Lictor 0.9."


@pytest.mark.parametrize(
    ("value", "place", "verdict"), [(0.001, 0, "win"), (1.04, None, "no clear difference"), (900, -1, "**loss**")]
)
def test_the_table_ranks_wins_and_losses(value: float, place: int | None, verdict: str) -> None:
    published = published_with("tcp_proxy", {"bulk": ratio("lictor/envoy CPU µs", value)})
    anchors = documents.section_anchors((ROOT / documents.PAGE).read_text("utf-8"))
    rows = summary.wins_and_losses(published, anchors).splitlines()[2:]
    (row,) = (row for row in rows if "CPU for a bulk transfer" in row)
    assert len(rows) == len(summary.PROXIES) + len(summary.SERVERS)
    assert row == f"| {verdict} | [CPU for a bulk transfer](#data-plane-tcp) | Envoy |"
    assert place is None or rows[place] == row


@pytest.mark.parametrize(
    ("value", "verdict"), [(1.04, "no clear difference (0.99 to 1.09)"), (2, "2.00 (1.95 to 2.05)")]
)
def test_a_chart_shows_the_interval(value: float, verdict: str) -> None:
    published = published_with("http_proxy", {"pair": ratio("Lictor/HAProxy CPU µs", value)})
    texts = [text.strip() for text in ElementTree.fromstring(summary.charts(published)["proxies"]).itertext()]
    after_label = texts[texts.index("CPU per HTTP request, against HAProxy") + 1 :]
    assert next(filter(None, after_label)) == verdict


def test_bars_extend_from_one_on_a_logarithmic_scale() -> None:
    bars = [Bar("a <label>", factor, "", BLUE, "1.0.0") for factor in (10, 100, 0.1, 1e6)]
    root = ElementTree.fromstring(chart("Title", {0.01: "", 100: ""}, bars))
    rects = [rect.attrib for rect in root.iter("{http://www.w3.org/2000/svg}rect") if "x" in rect.attrib]
    (middle, ten), (_, hundred), (left, tenth), (_, capped) = ((int(r["x"]), int(r["width"])) for r in rects)
    assert [hundred, tenth, capped, left] == pytest.approx([2 * ten, ten, hundred, middle - ten], abs=1)


def test_only_the_marked_part_is_replaced() -> None:
    document = "top\n<!-- a begins -->\nold\n<!-- a ends -->\nrest\n"
    assert documents.placed(document, "a", "new") == "top\n<!-- a begins -->\n\nnew\n\n<!-- a ends -->\nrest\n"
    for broken in ("", "<!-- a ends -->\n<!-- a begins -->\n", document * 2):
        with pytest.raises(ValueError, match="once each"):
            documents.placed(broken, "a", "new")
