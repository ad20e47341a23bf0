"""Loading MODULE:APP, and the messages if that fails."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.cli.running import SHOP, Installation

from tidelog.app import App
from tidelog.cli.exits import UsageError
from tidelog.cli.loading import load_app


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A working directory with an application."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    before = set(sys.modules)
    (tmp_path / "shop.py").write_text(SHOP, encoding="utf-8")
    yield tmp_path
    for name in set(sys.modules) - before:
        del sys.modules[name]


def test_the_working_directory_is_searched() -> None:
    found = load_app("shop:app")
    assert isinstance(found, App)
    assert {definition.wire_name for definition in found.registry} >= {"greet", "nap"}


@pytest.mark.parametrize(
    ("target", "message"),
    [
        ("shop", "MODULE:APP"),
        ("shop:", "MODULE:APP"),
        ("shop.py:app", "Use the module name instead"),
        ("./shop:app", "Use the module name instead"),
        ("shopp:app", "There is no module 'shopp'"),
        ("shop.inner:app", "There is no module 'shop.inner'"),
        ("shop:ap", "Did you mean shop:app?"),
        ("shop:not_an_app", "of type int, not a tidelog.App. Did you mean shop:app?"),
    ],
)
def test_wrong_targets(target: str, message: str) -> None:
    with pytest.raises(UsageError, match=r".") as caught:
        load_app(target)
    assert message in str(caught.value)


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("import shop\n\n1 / 0\n", "mine.py, line 3): ZeroDivisionError"),
        ('from tidelog import App\n\nApp().job("")(print)\n', "mine.py, line 3): "),
        ("import no_such_package\n", "No module named 'no_such_package'"),
        ("def (:\n", "SyntaxError"),
    ],
    ids=["error", "wrong call of tidelog", "missing dependency", "syntax error"],
)
def test_a_failed_import_names_the_line(folder: Path, source: str, message: str) -> None:
    (folder / "mine.py").write_text(source, encoding="utf-8")
    with pytest.raises(UsageError, match=r"^Importing 'mine' failed") as caught:
        load_app("mine:app")
    assert message in str(caught.value)


def test_django_is_set_up_for_a_module_that_imports_models(folder: Path) -> None:
    (folder / "site_settings.py").write_text("INSTALLED_APPS = ['django.contrib.contenttypes']")
    (folder / "store.py").write_text(f"from django.contrib.contenttypes.models import ContentType\n{SHOP}")
    load = [sys.executable, "-c", "from tidelog.cli.loading import load_app; load_app('store:app')"]
    subprocess.run(load, env=os.environ | {"DJANGO_SETTINGS_MODULE": "site_settings"}, check=True)


def test_errors_in_the_folder_of_a_django_project_name_its_script(folder: Path) -> None:
    """Messages suggest plain `tidelog` commands, which do not know the project's database."""
    (folder / "models.py").write_text("raise RuntimeError('settings are not configured')")
    for script, variable, is_named in [
        ("os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings')", None, True),
        ("os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings')", "", False),
        ("import flask", None, False),
    ]:
        (folder / "manage.py").write_text(script)
        here = Installation(folder, {"DJANGO_SETTINGS_MODULE": variable}).having(postgres="embedded:none")
        for result, code in ((here.run("jobs"), 3), (here.run("worker", "models:app"), 2)):
            assert (result.exit_code, "`python manage.py tidelog …`" in result.stderr) == (code, is_named)


def test_a_django_project_without_the_app_changes_nothing(folder: Path) -> None:
    """Its settings may need what the application prepares, and other commands may be unable to load them."""
    (folder / "site_settings.py").write_text(
        "import os; SECRET_KEY = os.environ['KEY']; TIDELOG = {'PREFIX': 'a'}"
    )
    (folder / "store.py").write_text(f"import os; os.environ['KEY'] = 'secret'\n{SHOP}")
    script = """if True:
        import sys
        from tidelog.cli.loading import load_app
        from tidelog.cli.common import read_settings

        print((load_app("store:app").settings if sys.argv[1:] else read_settings()).prefix)
    """
    variables = os.environ | {"DJANGO_SETTINGS_MODULE": "site_settings"}
    for arguments, warnings in [(["load"], 0), ([], 1)]:
        command = [sys.executable, "-c", script, *arguments]
        done = subprocess.run(command, env=variables, capture_output=True, text=True, check=True)
        assert (done.stdout, done.stderr.count("DJANGO_SETTINGS_MODULE is ignored")) == (
            "tidelog\n",
            warnings,
        )
