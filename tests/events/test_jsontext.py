"""JSON (docs/protocol/commands.md)."""

import json
import tracemalloc
from contextlib import nullcontext
from math import inf, nan

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidelog_events.jsontext import Json, NotJson, NotStorable, dumps, from_json_types, from_python, loads

HUGE = 10**30
"""msgspec cannot parse this integer, so the fallback parses all of the text."""

texts = st.text(st.characters(exclude_categories=["Cs"]))
values: st.SearchStrategy[Json] = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | texts,
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(texts, inner, max_size=5),
    max_leaves=20,
)


def nested(levels: int) -> bytes:
    return b"[" * levels + b"]" * levels


@given(values)
def test_any_value_is_parsed_and_written(value: Json) -> None:
    assert loads(json.dumps(value, ensure_ascii=False, indent=3).encode()) == value
    assert loads(json.dumps([HUGE, value]).encode()) == [HUGE, value]
    assert json.loads(dumps(value)) == json.loads(from_python(value)) == value
    assert json.loads(from_json_types(value)) == value
    assert dumps([HUGE, value]) == b"[%d,%s]" % (HUGE, dumps(value))


@given(st.text(alphabet='[]{}",:\\ \n-+.0123456789eE_truefalsn\x00é', max_size=12))
def test_the_fallback_accepts_only_json(noise: str) -> None:
    text = f"[{HUGE},{noise}]"
    try:
        expected = json.loads(text, parse_constant=lambda name: pytest.fail(name))
    except ValueError:
        expected = None
    if expected is None or inf in expected or -inf in expected:
        with pytest.raises(NotJson):
            loads(text.encode())
    else:
        assert loads(text.encode()) == expected


@pytest.mark.parametrize(
    "digits",
    ["-9223372036854775809", "18446744073709551616", "1" * 640, "-" + "2" * 641, "3" * 4_301],
    ids=lambda digits: str(len(digits)),
)
def test_integers_keep_all_digits(digits: str) -> None:
    text = b'{"n":[%s]}' % digits.encode()

    assert dumps(loads(text)) == text


@pytest.mark.parametrize(
    "text",
    [
        b"NaN",
        b"-Infinity",
        b"1e999",
        b"1" * 400 + b".0",
        b"01",
        b"[1,]",
        b"{1:2}",
        b'{"a":1',
        b'"\n"',
        b"",
        b"1 2",
        b"[" * 600,
        b"\xff",
        b'"\xed\xa0\x80"',  # a surrogate in UTF-8
        b"\xef\xbb\xbf1",  # a byte order mark
    ],
)
def test_invalid_json(text: bytes) -> None:
    with pytest.raises(NotJson):
        loads(text)


@pytest.mark.parametrize("number", [b"1", b"1" * 30], ids=["msgspec", "fallback"])
def test_the_last_value_of_a_repeated_key_counts(number: bytes) -> None:
    text = b'{"a":1,"b":{"c":1,"c":2},"a":[3],"n":%s}' % number

    assert dumps(loads(text)) == b'{"a":[3],"b":{"c":2},"n":%s}' % number


@pytest.mark.parametrize(
    "text",
    [nested(512), b'{"a":' * 512 + b"1" + b"}" * 512, b"[" + b"[]," * 2_000 + b"[]]", b'"%s"' % (b"[" * 600)],
)
def test_512_levels_are_stored(text: bytes) -> None:
    assert dumps(loads(text)) == text
    assert from_python(loads(text)) == text


@pytest.mark.parametrize(
    "text",
    [
        nested(513),
        nested(990),
        nested(100_000),
        b'{"a":' * 513 + b"1" + b"}" * 513,
        b'["a\\udc00b"]',
        b'{"\\ud83d":1}',
    ],
)
def test_json_that_cannot_be_stored(text: bytes) -> None:
    value = loads(text)

    with pytest.raises(NotStorable, match=r"512|surrogate"):
        dumps(value)
    with pytest.raises(NotStorable):
        from_python(value)


def test_characters_are_kept() -> None:
    control = "".join(map(chr, range(33))) + "\x7f\x85\u2028"

    assert loads(dumps(control)) == control
    assert loads(dumps([control, HUGE])) == [control, HUGE]
    assert loads(b'"\\ud83d\\ude00"') == "😀"


@pytest.mark.parametrize(
    "value", [{"a": [nan]}, [None, -inf], "\ud800", [10**5_000], loads(nested(513))], ids=range(5)
)
def test_values_of_json_types_that_cannot_be_stored(value):
    with pytest.raises(NotStorable) as expected:
        from_python(value)
    with pytest.raises(NotStorable) as raised:
        from_json_types(value)
    assert str(raised.value) == str(expected.value)


def test_python_values_without_a_json_type() -> None:
    ring: list[object] = []
    ring.append(ring)
    for value in (nan, [inf], object(), {1, 2}, b"bytes", {("a",): 1}, ring):
        with pytest.raises(NotStorable):
            from_python(value)


@given(st.lists(st.text('[]{}"\\x'), min_size=1, max_size=5), st.sampled_from([512, 513]))
def test_brackets_and_quotes_in_strings_do_not_count_as_levels(strings, depth):
    value = strings
    for level in range(1, depth):
        text = strings[level % len(strings)]
        value = [text, value, []] if level % 2 else {text: value}
    with pytest.raises(NotStorable) if depth > 512 else nullcontext():
        from_python(value)


def test_a_large_nested_value_is_not_copied_to_check_its_depth():
    value = [[1]] * 200_000
    tracemalloc.start()
    text = from_python(value)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 12 * len(text)
