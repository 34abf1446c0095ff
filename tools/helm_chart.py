"""Write the Helm chart's values.schema.json: `python tools/helm_chart.py`.

The names and types of `settings` come from the member's own table, so Helm refuses a setting that no member knows.
"""

import json
from pathlib import Path
from typing import Any

from raftkv.server.config import settings

SCHEMA_PATH = Path(__file__).parents[1] / "deploy" / "helm" / "raftkv" / "values.schema.json"
# Helm reads numbers as floats, which are exact up to here. Larger ones can be written as text.
NUMBER_MAX = 2**53
# The pods have these variables, too: those of the command line, and the domain of the members' addresses.
OTHER_VARIABLES = ("endpoints", "user", "password", "cacert", "cert", "key", "peers_domain")

Schema = dict[str, Any]

TEXT: Schema = {"type": "string"}
OPTIONAL_TEXT: Schema = {"type": ["string", "null"]}
SWITCH: Schema = {"type": "boolean"}
QUANTITY: Schema = {"type": ["string", "number"], "pattern": r"^[0-9.]+([eE][0-9]+|[mkMGTPE]|[KMGTPE]i)?$"}
RULES: Schema = {"type": ["object", "null"]}
# The templates make text of these. A fraction must be quoted, because 1.10 would become 1.1.
ANNOTATION: Schema = {"type": ["string", "boolean", "integer", "null"], "minimum": -NUMBER_MAX, "maximum": NUMBER_MAX}
# The templates explain the 45 characters.
NAME: Schema = {**OPTIONAL_TEXT, "pattern": "^([a-z]([-a-z0-9]*[a-z0-9])?)?$", "maxLength": 45}
# What `snapshot save --keep` takes: a number as Python reads it, and a unit, or parts as in 1d12h.
# The second pattern refuses zero.
DIGITS = "[0-9](_?[0-9])*"
PARTS = "".join(rf"([0-9]{{1,15}}(\.[0-9]+)?{unit})?" for unit in "dhms")
AGE: Schema = {
    "type": ["string", "number"],
    "exclusiveMinimum": 0,
    "allOf": [
        {"pattern": rf"^\s*\+?({DIGITS}(\.({DIGITS})?)?|\.{DIGITS})([eE][-+]?0*[0-9]{{1,2}})?\s*[smhd]?$|^{PARTS}$"},
        {"pattern": "^[^eE]*[1-9]"},
    ],
}
# As with a variable, an empty setting is unset.
NUMBER: Schema = {"type": ["integer", "string", "null"], "minimum": 0, "maximum": NUMBER_MAX}
KINDS: dict[str, Schema] = {
    "count": {**NUMBER, "pattern": "^[0-9]*$"},
    "size": {**NUMBER, "pattern": "^([0-9]+ ?(B|KiB|MiB|GiB)?)?$"},
    "switch": {"type": ["boolean", "integer", "string", "null"]},
    "list": {"type": ["string", "array", "null"], "items": TEXT},
    "table": {"type": ["string", "object", "null"], "additionalProperties": TEXT},
    "text": {"type": ["string", "integer", "null"]},
}
KIND_OF_READER: dict[object, str] = {
    settings.read_count: "count",
    settings.read_heartbeat: "count",
    settings.read_priority: "count",
    settings.read_size: "size",
    settings.read_rate: "size",
    settings.read_switch: "switch",
    settings.read_on_off: "switch",
    settings.read_addresses: "list",
    settings.read_names: "list",
    settings.read_members: "table",
}


def only(**properties: Schema) -> Schema:
    """An object that has no other properties."""
    return {"type": "object", "additionalProperties": False, "properties": properties}


def of_setting(setting: settings.Setting) -> Schema:
    if isinstance(setting.read, settings.OneOf):
        return {"enum": [*setting.read.words, *(word.upper() for word in setting.read.words), "", None]}
    return {"$ref": f"#/definitions/{KIND_OF_READER.get(setting.read, 'text')}"}


def of_settings() -> Schema:
    """A limit is written `limits: {NAME: ...}` or `limits_NAME`. A member's name is that of its pod."""
    flat = {row.name.replace(".", "_"): of_setting(row) for row in settings.SETTINGS if row.name != "name"}
    limits = {
        row.name.removeprefix(settings.LIMITS_PREFIX): of_setting(row) for row in settings.SETTINGS if row.is_limit
    }
    others = dict.fromkeys(OTHER_VARIABLES, KINDS["text"])
    return only(**flat, **others, limits=only(**limits))


def schema_text() -> str:
    quantities = {"type": "object", "additionalProperties": {**QUANTITY, "type": ["string", "number", "null"]}}
    toleration = only(key=TEXT, operator=TEXT, value=TEXT, effect=TEXT, tolerationSeconds={"type": "integer"})
    values = only(
        image={**TEXT, "minLength": 1},
        imagePullSecrets={"type": "array", "items": {**only(name=TEXT), "required": ["name"]}},
        replicaCount={"type": "integer", "minimum": 1, "maximum": settings.BY_NAME["limits.members_max"].default},
        nameOverride=NAME,
        fullnameOverride=NAME,
        storage=only(size=QUANTITY, className=OPTIONAL_TEXT),
        resources=only(requests=quantities, limits=quantities, claims={"type": "array"}),
        nodeSelector={"type": "object", "additionalProperties": TEXT},
        tolerations={"type": "array", "items": toleration},
        priorityClassName=OPTIONAL_TEXT,
        affinity=only(nodeAffinity=RULES, podAffinity=RULES, podAntiAffinity=RULES),
        podAnnotations={"type": "object", "additionalProperties": ANNOTATION},
        userId={"anyOf": [{"type": "integer", "minimum": 1, "maximum": 2**31 - 1}, {"const": "auto"}]},
        settings=of_settings(),
        tls=only(secretName=OPTIONAL_TEXT, clientCertificates=SWITCH),
        auth=only(loginSecretName=OPTIONAL_TEXT),
        monitoring=SWITCH,
        backup=only(enabled=SWITCH, size=QUANTITY, className=OPTIONAL_TEXT, keep=AGE, loginSecretName=OPTIONAL_TEXT),
        # A parent chart passes these two to its dependencies.
        **{"global": {"type": "object"}, "enabled": SWITCH},
    )
    head = {"$schema": "http://json-schema.org/draft-07/schema#", "$comment": "Written by tools/helm_chart.py."}
    return json.dumps({**head, **values, "definitions": KINDS}, indent=2) + "\n"


if __name__ == "__main__":
    SCHEMA_PATH.write_text(schema_text())
