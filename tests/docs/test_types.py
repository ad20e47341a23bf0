"""The programs of the manual have no type error that is Tidelog's, in mypy or in pyright."""

import re
from pathlib import Path

import pytest
from tests.docs.blocks import GENERATED, PAGES, ROOT, Block, blocks_of
from tests.type_checkers import Checker, Complaint, mypy, pyright

IGNORED_RULES = {"import-untyped", "var-annotated"}
"""Some libraries ship no types, and examples do not annotate their empty lists."""

_OPTIONAL_VALUE = r'None".* "loads"'
NOT_OURS = {
    # Mypy joins different functions to the type `function`.
    "agents.md": [r'type "function"'],
    # Blocks add to the files of a project, and only Django 6 has tasks.
    "django.md": [
        r'"(DATABASES|INSTALLED_APPS|TIDELOG|TestCase|harness|application)"( is not defined|$)',
        r'"django\.tasks"',
        r'"enqueue" for class "FunctionType"',
    ],
    # The clients of Kafka declare that the value of a record may be None.
    "kafka.md": [_OPTIONAL_VALUE],
    "other-languages.md": [_OPTIONAL_VALUE, r'"loads" has incompatible type "bytes \| None"'],
    # Celery's decorator has no types.
    "moving-from-celery.md": [r'"apply_async"'],
    # A decorator removes a parameter at run time.
    "recipes.md": [r'"__signature__"', r'missing for parameter "db"'],
    # The types of confluent-kafka are narrower than its behaviour. Its serializer returns None only for None.
    "topics.md": [
        r'"(AdminClient|MessageField|NewTopic|conf)"',
        r'"Message\[|"(key|value)" is not a known attribute of "None"',
        r"Expected 0 positional arguments",
        r'\(bytes \| None\)" cannot be assigned to parameter "encode"',
    ],
}
"""For each page, the messages whose cause is another library or the example's own code."""


def is_ours(complaint: Complaint, page: Path) -> bool:
    if complaint.rule in IGNORED_RULES:
        return False
    return not any(re.search(pattern, complaint.message) for pattern in NOT_OURS.get(page.name, []))


def save_programs(page: Path, package: Path) -> dict[Path, Block]:
    """Save the visible Python blocks of a page as a package, since many pages have a `shop.py`.

    Other blocks import the last version of a file.
    """
    blocks = [block for block in blocks_of(page) if block.language == "python" and not block.is_hidden]
    last_versions = {block.title: block for block in blocks if block.title}
    own_modules = "|".join(Path(title).parts[0].removesuffix(".py") for title in last_versions)
    saved = {}
    for block in blocks:
        source = block.source
        if own_modules:
            source = re.sub(rf"(?m)^( *from) ({own_modules})\b", rf"\1 {package.name}.\2", source)
            source = re.sub(
                rf"(?m)^( *)import ({own_modules})\b(?!\.)", rf"\1from {package.name} import \2", source
            )
        is_importable = last_versions.get(block.title) is block
        file = package / (block.title if is_importable else f"line_{block.line}.py")
        file.parent.mkdir(parents=True, exist_ok=True)
        for folder in {package, file.parent}:
            (folder / "__init__.py").touch()
        file.write_text(source, encoding="utf-8")
        saved[file] = block
    return saved


@pytest.mark.long
@pytest.mark.parametrize("check", [mypy, pyright])
def test_the_programs_of_the_manual_have_no_type_errors_of_ours(check: Checker, tmp_path: Path) -> None:
    blocks: dict[Path, Block] = {}
    for number, page in enumerate(PAGES):
        if page not in GENERATED:
            blocks |= save_programs(page, tmp_path / f"page_{number}")
    assert ROOT / "README.md" in {block.page for block in blocks.values()}
    errors = []
    for complaint in check(tmp_path, strict=False):
        block = blocks[tmp_path / complaint.file]
        if is_ours(complaint, block.page):
            where = f"{block.page.relative_to(ROOT)}:{block.line + complaint.line - 1}"
            errors.append(f"{where}: {complaint.message} [{complaint.rule}]")
    assert not errors, "\n".join(errors)
