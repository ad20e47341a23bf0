"""Each guarantee leads to its rule and to its test."""

import ast
import re

from tests.docs.blocks import ROOT

PAGE = (ROOT / "docs" / "guarantees.md").read_text(encoding="utf-8")
GUARANTEE = re.compile(
    r"^\d+\. .*\n +The rule is \[.+?\]\(.+?\), and the test is \[`(\w+)`\]\(\.\./(.+)\)\.$", re.MULTILINE
)


def test_each_of_the_ten_guarantees_names_a_rule_and_a_test_that_exists() -> None:
    guarantees = GUARANTEE.findall(PAGE)
    assert len(guarantees) == 10
    for name, file in guarantees:
        module = ast.parse((ROOT / file).read_text(encoding="utf-8"))
        assert name in {getattr(node, "name", None) for node in module.body}, file
