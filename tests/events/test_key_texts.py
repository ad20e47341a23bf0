"""Values have the same key exactly if they are equal, and as many as possible keep their plain text."""

import random
import re
from collections import defaultdict
from itertools import product

import pytest

from tidelog_events.declarations import JobTypeDeclaration
from tidelog_events.declared_options import declared_options
from tidelog_events.identity import DEFAULT_QUEUE, is_key
from tidelog_events.template_values import TemplateValue, UnfitArgument, ValueForm, ValueKind, ValueStep

A = "0b8f6c1e-52a7-4d3b-9c11-7e2f4a6d8b90"
B = "7c9e6679-7425-40de-944b-e07fc1f90ae7"
STR, INT, UUID, DATE = (ValueForm(ValueKind(kind)) for kind in ("str", "int", "uuid", "date"))
REGION = ValueForm(ValueKind.STR, ("a", "a-1", "1"))
PATTERNS = {STR: ".*", INT: "-?[1-9][0-9]*", UUID: A, REGION: "a|a-1|1"}


def option_of(template, forms, texts, option="key"):
    values = [
        TemplateValue(name, (ValueStep(((name,),)),), (form,))
        for name, form in zip("abc", forms, strict=False)
    ]
    given = {option: (template,) if option == "tags" else template}
    declaration = JobTypeDeclaration(DEFAULT_QUEUE, values=tuple(values), **given)
    return declared_options("work", declaration, dict(zip("abc", texts, strict=False)).get).get(option)


@pytest.mark.parametrize(
    ("template", "forms", "texts"),
    [
        ("{a}-{b}", (STR, STR), ("acme", "eu-sales")),
        ("{a}-{b}", (STR, STR), (A, B)),
        ("{a}-{b}", (STR, STR), (A.upper(), "17")),
        ("{a}-{b}", (STR, STR), ("acme-eu", B)),
        ("{a}:{b}", (STR, STR), ("acme-eu", "eu-sales")),
        ("charge-{a}-{b}", (STR, INT), ("acme-eu-2", "17")),
        ("{a}-{b}", (INT, STR), ("-17", "a-5")),
        ("{a}-{b}-{c}", (UUID, STR, DATE), (A, "monthly-sales", "2026-01-31")),
        ("{a}-{b}-{c}", (STR, STR, STR), ("acme-eu", A, "monthly-sales")),
        ("{a}-{b}", (REGION, INT), ("a-1", "1")),
    ],
)
def test_common_keys_keep_their_plain_text(template, forms, texts):
    assert option_of(template, forms, texts) == template.format(**dict(zip("abc", texts, strict=False)))


@pytest.mark.parametrize(
    ("template", "texts", "key"),
    [
        ("{a}-{b}", ("acme-eu", "sales"), "acme-eu-sales@@612cead0dac04c898a995488594eb157"),
        ("{a}-{b}", ("17", None), "17-@@de29563669a4e42cab2dca6c8e1830b6"),
        (
            "import-{a}",
            ("gid://shop/münchen 1",),
            "import-gid:__shop_m_nchen_1@@94645517f5d3295606111c3df85d134f",
        ),
    ],
)
def test_marked_texts_never_change(template, texts, key):
    assert option_of(template, (STR, STR), texts) == key


def test_values_that_no_key_can_hold_have_keys_of_their_own():
    marked = option_of("{a}", (STR,), ("a/b",))
    texts = ["a/b", "a b", "a_b", "a\nb", marked, "x" * 100, "x" * 101, "x" * 300, "x" * 301]
    keys = [option_of("{a}", (STR,), (text,)) for text in texts]
    assert all(map(is_key, keys))
    assert len(set(keys)) == len(texts)
    assert [key for key in keys if key in texts and key != marked] == ["a_b", "x" * 100]
    assert option_of("{a}", (STR,), ("a/ü",), "order_key") == "a/ü"
    assert option_of("{a}-{b}", (STR, STR), (None, None)) is None


def test_names_that_people_spell_are_plain_or_refused():
    assert option_of("{a}-{b}", (STR, STR), ("acme-eu", "sales"), "tags") == ["acme-eu-sales"]
    assert len(option_of("{a}", (STR,), ("x" * 300,), "tags")[0]) == 200
    assert option_of("{a}-{b}", (STR, STR), ("acme", "eu-sales"), "data_key") == "acme-eu-sales"
    with pytest.raises(UnfitArgument, match="data_key needs a and b, which would give it the name of other"):
        option_of("{a}-{b}", (STR, STR), ("acme-eu", "sales"), "data_key")


def splits(text, literals, forms):
    """All lists of values that have this plain text, by trying every position."""
    if not text.startswith(literals[0]):
        return
    rest = text.removeprefix(literals[0])
    if not forms:
        yield from [] if rest else [()]
        return
    for end in range(len(rest) + 1):
        if re.fullmatch(PATTERNS[forms[0]], rest[:end]):
            for others in splits(rest[end:], literals[1:], forms[1:]):
                yield rest[:end], *others


@pytest.mark.parametrize("seed", range(10))
def test_exactly_one_split_keeps_each_plain_text_and_no_two_lists_share_a_key(seed):
    rng = random.Random(seed)  # noqa: S311

    def word(*parts):
        return "".join(rng.choices(["-", "-", "a", "1", ":", *parts], k=rng.randrange(4)))

    for _ in range(25):
        forms = rng.choices([STR, STR, STR, INT, UUID, REGION], k=rng.choice([2, 3]))
        literals = [word(), *(word() or "-" for _ in forms[1:]), word()]
        template = "".join(f"{text}{{{name}}}" for text, name in zip(literals[:-1], "abc", strict=False))
        template += literals[-1]
        pools = {STR: [word(A), word(A), word()], INT: ["1", "-1", "11"], UUID: [A], REGION: REGION.choices}
        owners = defaultdict(set)
        for texts in product(*([*pools[form], None] for form in forms)):
            owners[option_of(template, forms, texts, "order_key")].add(texts)
            if None in texts:
                continue
            plain = template.format(**dict(zip("abc", texts, strict=False)))
            keys = {
                each: option_of(template, forms, each, "order_key") for each in splits(plain, literals, forms)
            }
            assert list(keys.values()).count(plain) == (1 if len(plain) <= 255 else 0), (template, texts)
            for each, key in keys.items():
                owners[key].add(each)
        assert [each for each in owners.values() if len(each) > 1] == []
