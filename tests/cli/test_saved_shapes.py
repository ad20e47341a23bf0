"""`tidelog check --against` reads its file however an editor or a shell has saved it."""

import msgspec
import pytest
from tests.cli.running import Installation

from tidelog import App
from tidelog.admin.check.shapes import Shapes

app = App()
SHAPES = Shapes(1, "2026-01-31T09:00:00Z", is_complete=True, not_checked=[], jobs=[])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_encodings(tmp_path, encoding):
    file = tmp_path / "shapes.json"
    file.write_text(msgspec.json.encode(SHAPES).decode() + "\r\n", encoding=encoding)
    done = Installation.at(tmp_path).run("check", f"{__name__}:app", "--against", str(file))
    assert done.exit_code == 0, done.output


def test_utf_16_is_refused(tmp_path):
    file = tmp_path / "shapes.json"
    file.write_text(msgspec.json.encode(SHAPES).decode(), encoding="utf-16")
    done = Installation.at(tmp_path).run("check", f"{__name__}:app", "--against", str(file))
    assert done.exit_code == 2
    assert "Save it as UTF-8" in done.output
