"""Finds the types of a handler's steps in its source code.

Only calls in the handler itself are found, if their name is a literal or begins with one, and their function
or type is a global or enclosing variable. Nothing else can be known without running the handler.
"""

import ast
import inspect
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from tidelog.handler.definitions import AnyJobDefinition
from tidelog.values.typed.hints import UnfitValue, ValueType, return_hint, returning, value_type
from tidelog_events.steps import StepKind
from tidelog_events.undos import ON_CANCEL

_KINDS: Final = {
    "step": StepKind.STEP,
    "sleep": StepKind.SLEEP,
    "wait_for": StepKind.SIGNAL,
    "call": StepKind.OUTPUT,
    "race": StepKind.STEP,
    "on_cancel": StepKind.STEP,
}
QUOTED: Final = re.compile(r"""(?<!\w)(['"])((?:\\.|(?!\1).)*)\1""")
_VARIABLE: Final = "{…}"


class StepCall(NamedTuple):
    """A call of a method that records, such as `ctx.step`. `returns` is None for an unknown type.

    `name` has `{…}` for the variable parts of an f-string. Stored names may have values of the payload there.
    `is_unfit` says that a worker cannot read the type, or cannot convert such values.
    `is_unconditional` says that no later `line` of the handler can run before this call has ended.
    """

    name: str
    kind: StepKind
    returns: ValueType | None
    is_unfit: bool = False
    line: int = 0
    is_unconditional: bool = False

    def matches(self, stored_name: str) -> bool:
        """Whether the call may use this name."""
        first, *others = map(re.escape, self.name.split(_VARIABLE))
        # Each inner part matches only its first occurrence. With backtracking, every further part would
        # multiply the time of a match.
        pattern = first + "".join(f"(?>.*?{part})" for part in others[:-1])
        if others:
            pattern += f".*{others[-1]}"
        return re.fullmatch(pattern, stored_name) is not None


def masked_names(message: str, calls: Sequence[StepCall]) -> str:
    """Replace each quoted name with its spelling in the source code, since it may have values."""

    def spelling(quoted: re.Match[str]) -> str:
        return next((f"`{call.name}`" for call in calls if call.matches(quoted[2])), "`{…}`")

    return QUOTED.sub(spelling, message)


def step_calls(definition: AnyJobDefinition) -> tuple[list[StepCall], bool]:
    """Find the step calls in a handler's source code. Also returns whether the list is known to be complete.

    The list is empty if the source code is not available.
    """
    function = inspect.unwrap(definition.function)
    try:
        source = inspect.getsource(function)
        tree = ast.parse(f"if True:\n{source}" if source[0].isspace() else source)
        variables = {**function.__builtins__, **function.__globals__}
        variables |= inspect.getclosurevars(function).nonlocals
    except AttributeError, OSError, SyntaxError, TypeError, ValueError:
        return [], False
    nodes = list(ast.walk(tree))
    for name in (*function.__code__.co_varnames, *function.__code__.co_cellvars, *map(_bound_name, nodes)):
        variables.pop(name, None)
    calls = []
    context, unconditional = definition.signature.context_name, _unconditional(nodes)
    uses = sum(isinstance(node, ast.Name) and node.id == context for node in nodes)
    for node in nodes:
        match node:
            case ast.Call(ast.Attribute(ast.Name(owner), method), [first, *others], keywords) if (
                owner == context
                and (kind := _KINDS.get(method.removesuffix("_blocking")))
                and (name := _name(first))
            ):
                others += [each.value for each in keywords if each.arg == "payload_type"]
                if method.startswith("on_cancel"):
                    name, others = ON_CANCEL + name, []
                call = StepCall(name, kind, None, line=node.lineno, is_unconditional=node in unconditional)
                try:
                    calls.append(call._replace(returns=_returns(kind, others, variables)))
                except UnfitValue:
                    calls.append(call._replace(is_unfit=True))
            case ast.Attribute(ast.Name(owner), member) if owner == context:
                uses -= member.removesuffix("_blocking") not in _KINDS
    return calls, uses == len(calls) and function is definition.function


def _unconditional(nodes: list[ast.AST]) -> set[ast.AST | None]:
    """The expressions of the handler's top-level assignments and expression statements.

    In an async handler, only awaited expressions count.
    """
    handler = next((node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)), None)
    body = [] if handler is None else handler.body
    values = [each.value for each in body if isinstance(each, ast.Expr | ast.Assign | ast.AnnAssign)]
    if isinstance(handler, ast.FunctionDef):
        return set(values)
    return {each.value for each in values if isinstance(each, ast.Await)}


def _bound_name(node: ast.AST) -> str:
    """A local variable of an inner function hides the global one too."""
    if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
        return node.id
    return node.arg if isinstance(node, ast.arg) else ""


def _name(node: ast.expr) -> str:
    match node:
        case ast.Constant(str(text)):
            return text
        case ast.Call(ast.Name("Step") | ast.Attribute(_, "Step"), [name]):
            return _name(name)
        case ast.JoinedStr([ast.Constant(), *_] as parts):
            return "".join(_name(part) or _VARIABLE for part in parts)
    return ""


def _returns(kind: StepKind, arguments: list[ast.expr], variables: Mapping[str, Any]) -> ValueType | None:
    if kind is StepKind.SLEEP or not arguments:
        return value_type(Any)
    try:
        match arguments[0]:
            case ast.Call(ast.Attribute(handler, "job")) if kind is StepKind.OUTPUT:
                found = _resolve(handler, variables).signature.result_hint
            case node if kind is StepKind.OUTPUT:  # a wire name gives plain JSON values
                return value_type(Any) if _name(node) else None
            case ast.Call(function, [hint, _]) if _resolve(function, variables) is returning:
                found = _resolve(hint, variables)
            case node:
                found = _resolve(node, variables)
                found = return_hint(found) if kind is StepKind.STEP else found
    except UnfitValue:
        raise
    except AttributeError, LookupError, TypeError, ValueError:
        return None
    return value_type(found)


def _resolve(node: ast.expr, variables: Mapping[str, Any]) -> Any:
    """The value of an expression without calls, such as `billing.charge` or `list[Line] | None`."""
    match node:
        case ast.Name(name):
            return variables[name]
        case ast.Constant(value):
            return value
        case ast.Attribute(owner, name):
            return getattr(_resolve(owner, variables), name)
        case ast.Tuple(items):
            return tuple(_resolve(item, variables) for item in items)
        case ast.Subscript(left, right):
            return _resolve(left, variables)[_resolve(right, variables)]
        case ast.BinOp(left, ast.BitOr(), right):
            return _resolve(left, variables) | _resolve(right, variables)
    raise LookupError
