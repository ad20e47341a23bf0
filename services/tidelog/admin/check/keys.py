"""Finds the keys that new code would change although they are in use (docs/reference/answers.md).

A job does not record whether its key came from a template or from its sender. The declaration on the log
tells that. Where it has no template for a key, as before the first worker of 0.13.0, the new template counts
as unchanged if it gives any stored job its key.
"""

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec.structs import replace

from tidelog.admin.check.decoding import Misfit
from tidelog.admin.check.report import REKEYED, Application, CheckTally
from tidelog.admin.check.shapes import JobShape, UsedTemplate
from tidelog.handler.definitions import AnyJobDefinition
from tidelog.topics.source_record import StoredRecord
from tidelog_events.declarations import JobTypeDeclaration
from tidelog_events.declared_options import TextOf, declared_key, key_of_type
from tidelog_events.identity import ALL_QUEUES, OF_SOURCE, actor_of, is_generated
from tidelog_events.key_texts import KeyTemplate, is_marked, parse_template
from tidelog_events.template_values import UnfitArgument
from tidelog_events.transitions import Enqueued
from tidelog_projections.read.payloads_in_use import LiveJob, SchedulePayload
from tidelog_projections.tables.job_types import DeclaredJobType

_HARM: Final = {
    "key": "a repeated enqueue would run again",
    "unique_key": "a second job would wait beside the first",
    "debounce": "a newer change would not replace the waiting one",
    "order_key": "a later job would overtake",
    "concurrency_key": "its pause and its limits would no longer apply",
}
"""The options that the check compares, and what follows if a key of theirs changes."""
_REFUSED: Final = Misfit(
    "their values would give the declared `data_key` the name of other values", outcome="refused"
)


def keys_of(job: LiveJob | Enqueued | SchedulePayload) -> dict[str, str]:
    """The keys of a job that a template may have given it, by option."""
    keys = {"concurrency_key": job.concurrency_key, "order_key": job.order_key}
    if not isinstance(job, SchedulePayload):
        if job.debounce_until is None:
            keys["unique_key"] = job.unique_key and key_of_type(job.wire_name, job.unique_key)
        else:
            keys["debounce"] = (job.unique_key or "").removeprefix(f"{job.wire_name}:")
        key = job.job_id.partition("/")[2]
        is_given = job.workflow_id or job.schedule_id or is_generated(key) or OF_SOURCE.search(key)
        keys["key"] = None if is_given else key
    return {option: key for option, key in keys.items() if key is not None}


class _Arguments(NamedTuple):
    """The JSON of a job's arguments, and their texts after the application's validators."""

    payload: bytes
    text_of: TextOf


class _JobOrigin(NamedTuple):
    source: str
    queue: str
    schedule_id: str | None


@dataclass(slots=True)
class _KeysInUse:
    """The jobs whose keys still matter, counted by where they are, and the keys that have controls."""

    jobs: dict[_JobOrigin, JobShape] = field(default_factory=dict)
    controlled: set[str] = field(default_factory=set)

    def add(self, job: JobShape) -> None:
        place = _JobOrigin(job.source, job.queue, job.schedule_id)
        known = self.jobs.setdefault(place, replace(job, count=0, is_encrypted=False, has_begun=False))
        known.count += 1
        known.at = job.at and max(job.at, known.at or "")


@dataclass(slots=True)
class _Comparison:
    """What the new code does to one option of one job type.

    Attributes:
        kept: the keys that stay.
        changed: those that came from the old template, and change.
        marked: those that the new template gave in 0.12.0, which did not tell their values from others.
        unexplained: those of an unknown origin that the new template does not give.
        agrees: whether the new template gives any job its key, even one that no longer matters.
        differs: whether it changes any key that came from the old template.
    """

    kept: _KeysInUse = field(default_factory=_KeysInUse)
    changed: _KeysInUse = field(default_factory=_KeysInUse)
    marked: _KeysInUse = field(default_factory=_KeysInUse)
    unexplained: _KeysInUse = field(default_factory=_KeysInUse)
    agrees: bool = False
    differs: bool = False


class KeyCheck:
    """Compares the keys of stored jobs with those that an application would give to the same arguments.

    Args:
        declared: the job types on the log.
        controls: the queue and the concurrency key of each key with controls.
    """

    def __init__(
        self,
        app: Application,
        report: CheckTally,
        declared: Sequence[DeclaredJobType],
        controls: Sequence[tuple[str, str]],
    ) -> None:
        self._report = report
        self._definitions = {definition.wire_name: definition for definition in app.registry}
        owner = actor_of(app.name)
        # The application's own declaration comes last, and so prevails. It may have been renamed.
        ordered = sorted(declared, key=lambda each: each.application == owner)
        self._old = {each.wire_name: each.declaration for each in ordered}
        self._controls: defaultdict[str, set[str]] = defaultdict(set)
        for queue, key in controls:
            self._controls[queue].add(key)
        self._comparisons: defaultdict[tuple[str, str], _Comparison] = defaultdict(_Comparison)

    def add(self, job: JobShape, keys: dict[str, str], payload: bytes) -> None:
        """Compare the keys of a job, whose payload is decrypted."""
        if (definition := self._definitions.get(job.wire_name)) is None:
            return
        new, old = definition.job_type.options.declaration, self._old.get(job.wire_name)
        options = [option for option in keys if _template(new, option) or _template(old, option)]
        if not options and new.data_key is None:
            return
        if (arguments := _arguments(definition, payload)) is None:
            return  # the job has another finding
        if new.data_key is not None and _is_refused(job.wire_name, new, arguments.text_of):
            self._report.add(job, _REFUSED)
        for option in options:
            group = self._classify(job.wire_name, option, keys[option], arguments)
            if group is not None:
                self._count(group, job, option, keys[option])

    def _classify(self, wire_name: str, option: str, key: str, arguments: _Arguments) -> _KeysInUse | None:
        """The group of a stored key in its comparison. None if no template has given the key."""
        new, old = self._definitions[wire_name].job_type.options.declaration, self._old.get(wire_name)
        comparison = self._comparisons[wire_name, option]
        new_key = declared_key(wire_name, new, option, arguments.text_of)
        if key == new_key:
            comparison.agrees = True
            return comparison.kept
        if old is not None and _template(old, option):
            if key != declared_key(wire_name, old, option, arguments.payload):
                return None  # its sender has chosen it
            comparison.differs = True
            return comparison.changed
        if key == _plain_key(wire_name, new, option, arguments.text_of):
            comparison.agrees = True
            return comparison.marked
        if new_key is None:
            return None  # the template gives it none, so it has inherited the key, or got it from its sender
        return comparison.unexplained

    def _count(self, group: _KeysInUse, job: JobShape, option: str, key: str) -> None:
        """Count a key where it still matters. Of a job that only the log has, that is its id and controls."""
        if job.source != "log" or option == "key":
            group.add(job)
        if option == "concurrency_key" and self._has_controls(job.queue, key):
            group.controlled.add(key)

    def finish(self) -> list[UsedTemplate]:
        """Report the findings. Returns the templates whose keys are in use, for a file of shapes."""
        for definition in self._definitions.values():
            self._compare_controls(definition)
        used = []
        for (wire_name, option), comparison in self._comparisons.items():
            definition = self._definitions[wire_name]
            changes = [(comparison.changed, _changed(option)), (comparison.marked, _marked(option))]
            if not comparison.agrees and not self._report.ignores(wire_name):
                changes.append((comparison.unexplained, _unexplained(option)))
            for keys, problem in changes:
                _add(self._report, definition, list(keys.jobs.values()), len(keys.controlled), problem)
            kept, template = comparison.kept, _template(definition.job_type.options.declaration, option)
            if template and (kept.jobs or kept.controlled):
                jobs = list(kept.jobs.values())
                used.append(UsedTemplate(wire_name, option, template, jobs, len(kept.controlled)))
        return used

    def _has_controls(self, queue: str, key: str) -> bool:
        return key in self._controls[queue] or key in self._controls[ALL_QUEUES]

    def _compare_controls(self, definition: AnyJobDefinition) -> None:
        """A key may have controls without any stored job, as that of a tenant who was suspended long ago."""
        name, option = definition.wire_name, "concurrency_key"
        new, old = definition.job_type.options.declaration, self._old.get(name)
        controls = self._controls[(old or new).queue] | self._controls[ALL_QUEUES]
        if not controls or (template := (old or new).concurrency_key) is None:
            return
        comparison, literals = self._comparisons[name, option], parse_template(template)[0]
        matching = {key for key in controls if _fits(key, literals)}
        if comparison.differs or parse_template(new.concurrency_key or "")[0] != literals:
            comparison.changed.controlled |= matching
            return
        unseen = controls - comparison.kept.controlled - comparison.marked.controlled
        comparison.kept.controlled |= matching
        if old is None and unseen:
            job = JobShape("log", new.queue, name, None, count=len(unseen))
            self._report.skip("Keys with controls but without a job, since the log lacks the type", name, job)


def check_templates(app: Application, report: CheckTally, used: Sequence[UsedTemplate]) -> None:
    """Without the values of jobs, each change of a template counts as a change of its keys."""
    definitions = {definition.wire_name: definition for definition in app.registry}
    for each in used:
        definition = definitions.get(each.wire_name)
        if definition and _template(definition.job_type.options.declaration, each.option) != each.template:
            _add(report, definition, each.jobs, each.controls, _changed(each.option))


def _add(
    report: CheckTally, definition: AnyJobDefinition, jobs: list[JobShape], controls: int, problem: Misfit
) -> None:
    for job in jobs:
        report.add(job, problem)
    if controls:
        report.add_controls(definition.wire_name, definition.queue, controls, problem)


def _changed(option: str) -> Misfit:
    return Misfit(f"the declared `{option}` has changed, so {_HARM[option]}", REKEYED)


def _unexplained(option: str) -> Misfit:
    cause = (
        f"no stored job has the `{option}` that is declared now, and the log has no earlier template. If "
        f"their senders still pass their own, accept that with `--ignore`. Otherwise {_HARM[option]}"
    )
    return Misfit(cause, REKEYED)


def _marked(option: str) -> Misfit:
    cause = f"other values give the same `{option}`, so this release adds a digest to it, and {_HARM[option]}"
    return Misfit(cause, REKEYED)


def _template(declaration: JobTypeDeclaration | None, option: str) -> str | None:
    if option == "debounce":
        return declaration.debounce.key if declaration and declaration.debounce else None
    return getattr(declaration, option, None)


def _arguments(definition: AnyJobDefinition, payload: bytes) -> _Arguments | None:
    """The arguments in a payload. None if they do not fit the handler."""
    stored = None if definition.source is None else StoredRecord.parse(payload)
    if stored is not None:
        payload = stored.as_payload(definition.signature.parameters[0].name) or b""
    with suppress(Exception):  # validators are the application's
        arguments = definition.signature.decode_arguments(payload, is_record=stored is not None)
        return _Arguments(payload, definition.job_type.options.texts_of(arguments))
    return None


def _is_refused(wire_name: str, declaration: JobTypeDeclaration, text_of: TextOf) -> bool:
    """Whether the values of the data key exist, and still give none."""
    if _plain_text(declaration, "data_key", text_of) is None:
        return False
    return declared_key(wire_name, declaration, "data_key", text_of) is None


def _plain_key(wire_name: str, declaration: JobTypeDeclaration, option: str, text_of: TextOf) -> str | None:
    """The plain text of a key, as `keys_of` would give it."""
    text = _plain_text(declaration, option, text_of)
    return key_of_type(wire_name, text) if text and option == "unique_key" else text


def _plain_text(declaration: JobTypeDeclaration, option: str, text_of: TextOf) -> str | None:
    literals, names = parse_template(_template(declaration, option) or "")
    with suppress(UnfitArgument):
        texts = [text_of(name) for name in names]
        return None if None in texts else KeyTemplate(literals, ()).plain(texts)
    return None


def _fits(key: str, literals: list[str]) -> bool:
    """Whether a template with these literals may have given the key."""
    if len(literals) == 1:
        return key == literals[0]
    if is_marked(key):  # it may lack the end of its plain text
        return key.startswith(literals[0])
    has_all = all(literal in key for literal in literals)
    return has_all and key.startswith(literals[0]) and key.endswith(literals[-1])
