"""Telling messages, tool calls and tool definitions from records that have the same keys.

Keys alone do not decide: a payment has `from` and `value` too, and an experiment has `name` and `parameters`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

TELLING_KEYS = frozenset({"role", "from", "function", "arguments", "parameters", "input_schema"})
"""An object without any of these keys is a record."""

CONVERSATION_NAMES = ("messages", "conversations")
TOOL_NAMES = ("tools", "tool_calls", "tool_call", "functions", "function_call")
SPEAKERS = frozenset(
    {"system", "developer", "user", "human", "assistant", "gpt", "chatgpt", "model"}
    | {"tool", "function", "function_call", "function_response", "observation", "ipython"}
)


def is_chat_object(value: Mapping[str, Any], name: str, *, is_in_list: bool) -> bool:
    """Return whether an object is a message, a tool call or a tool definition.

    Args:
        name: The column or key that holds the object, or its list.
    """
    if is_in_list and name in CONVERSATION_NAMES and _has_author(value):
        return True
    return _is_message(value, is_in_list=is_in_list) or _is_tool(value, name)


def _has_author(value: Mapping[str, Any]) -> bool:
    if isinstance(value.get("role"), str):
        return True
    return isinstance(value.get("from"), str) and isinstance(value.get("value"), str)


def _is_message(value: Mapping[str, Any], *, is_in_list: bool) -> bool:
    if _is_speaker(value.get("from")) and isinstance(value.get("value"), str):
        return True
    role = value.get("role")
    if not isinstance(role, str):
        return False
    if _holds_objects(value.get("tool_calls")):
        return True
    content = value.get("content")
    if _is_speaker(role):
        return isinstance(content, str) or _holds_objects(content)
    return is_in_list and isinstance(content, str)


def _is_speaker(value: Any) -> bool:
    return isinstance(value, str) and value.strip().lower() in SPEAKERS


def _is_tool(value: Mapping[str, Any], name: str) -> bool:
    if value.get("type") == "function" and isinstance(value.get("function"), dict):
        return True
    if not isinstance(value.get("name"), str):
        return False
    if _is_object_or_its_text(value.get("arguments")):
        return True
    parameters = value.get("parameters", value.get("input_schema"))
    if name in TOOL_NAMES:
        return _holds_objects(parameters) or _is_object_or_its_text(parameters)
    return _is_schema(parameters)


def _is_schema(value: Any) -> bool:
    """Recognize the JSON schema of an object, or its described properties alone."""
    if not isinstance(value, dict) or not value:
        return False
    if value.get("type") == "object" or isinstance(value.get("properties"), dict):
        return True
    return all(isinstance(item, dict) and {"type", "description"} <= item.keys() for item in value.values())


def _holds_objects(value: Any) -> bool:
    if isinstance(value, list):
        return any(isinstance(item, dict) for item in value)
    return isinstance(value, dict)


def _is_object_or_its_text(value: Any) -> bool:
    if isinstance(value, str):
        return value.lstrip().startswith("{")
    return isinstance(value, dict)
