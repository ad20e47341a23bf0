"""The parts of the product that can be mutated, and the tests that each one gets."""

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Subject:
    code: tuple[str, ...]
    """Patterns of files, from the root of the project."""
    tests: tuple[str, ...] = ("tests",)

    def sources(self) -> list[Path]:
        found = {pattern: list(Path().glob(pattern)) for pattern in self.code}
        if missing := [pattern for pattern, files in found.items() if not files]:
            raise LookupError(f"No file matches {missing}. Correct tests/mutants/subjects.py.")
        return sorted(file for files in found.values() for file in files)


_SWEEPER_TESTS = "tests/values/large_values/test_sweeper.py"
_DELIVERY_TESTS = "tests/topics/test_delivery.py"
WITH_POSTGRES = (_SWEEPER_TESTS, _DELIVERY_TESTS)
"""The only tests that get a server. They run all roles in their own process, where a mutant can act."""

SUBJECTS = {
    "core": Subject(("services/tidelog/core/**/*.py",)),
    "debounces": Subject(
        tuple(
            f"services/tidelog/core/{name}.py" for name in ("rules/debounces", "rules/unique", "state/bursts")
        ),
        (
            "tests/core/test_cases.py",
            "tests/core/test_random_debounces.py",
            "tests/handler/durable/test_half_done.py",
            "tests/handler/job_types/test_debounce.py",
        ),
    ),
    "rates": Subject(
        (
            *(f"services/tidelog/core/state/{name}.py" for name in ("keys", "limits", "starts")),
            "events/tidelog_events/limits.py",
        ),
        (
            *(f"tests/core/test_{name}.py" for name in ("rates", "cases", "turns", "declared_limits")),
            "tests/testing/test_key_controls.py",
            "tests/metrics/test_engine.py",
        ),
    ),
    "engine": Subject(("services/tidelog/roles/engine/**/*.py",)),
    "worker": Subject(("services/tidelog/roles/worker/**/*.py",)),
    "client": Subject(("services/tidelog/client/**/*.py",)),
    "durable": Subject(
        ("services/tidelog/handler/durable/*.py",),
        ("tests/handler/durable", "tests/testing/test_retry_on.py"),
    ),
    "large-values": Subject(
        (
            *(f"services/tidelog/values/{name}.py" for name in ("codec", "large", "reference", "stores")),
            "services/tidelog/client/sending/encoding.py",
            "services/tidelog/roles/worker/runner/attempt_codec.py",
        ),
        ("tests/values/large_values", "tests/values/encryption"),
    ),
    "repeats": Subject(
        tuple(f"services/tidelog/core/rules/{name}.py" for name in ("repeats", "followups", "placeholders")),
        (
            *(f"tests/core/test_{name}.py" for name in ("cases", "archive", "batches", "repeats")),
            *(f"tests/testing/test_{name}.py" for name in ("repeats", "source_keys", "topics")),
            "tests/roles/engine/test_repeats.py",
        ),
    ),
    "sweeper": Subject(
        ("services/tidelog/admin/sweeper.py", "projections/tidelog_projections/tables/large_values.py"),
        (_SWEEPER_TESTS,),
    ),
    "topics": Subject(
        ("services/tidelog/topics/*.py", "services/tidelog/roles/observer/topics/*.py"),
        ("tests/testing/test_topics.py", _DELIVERY_TESTS),
    ),
}


def sources(names: list[str]) -> list[Path]:
    return sorted({file for name in names for file in SUBJECTS[name].sources()})


def tests_of(names: list[str]) -> list[str]:
    """The tests of these subjects, without the paths that another path includes."""
    paths = {Path(path) for name in names for path in SUBJECTS[name].tests}
    return sorted(str(path) for path in paths if paths.isdisjoint(path.parents))
