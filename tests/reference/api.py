"""docs/reference/api.md and docs/reference/openapi.json: the HTTP API, from its route table."""

import json

from meshd.api import openapi
from meshd.api.routes import ALL_ROUTES
from meshd.system.http import errors
from tests.reference.markdown import code, document, table

INTRODUCTION = """
Each daemon serves an HTTP API on the Unix socket `/run/meshd/api.sock`. `meshctl` uses nothing else to talk to it, and
its `-o json` output is mostly the API's response.

```sh
curl --unix-socket /run/meshd/api.sock http://localhost/v1/networks
curl --unix-socket /run/meshd/api.sock http://localhost/v1/networks -d '{"name": "blue", "subnets": ["10.1.0.0/20"]}'
```

[openapi.json](openapi.json) describes every request and response in OpenAPI 3.1, and the daemon serves the same document
at `/v1/openapi.json`. Later versions may add fields to responses. Unknown fields in a request are refused. A network's
`heirs` are the hosts that the manual calls its successors.

Root may call every route. Members of the group `meshd` may call those that are not marked "root".
"""

ERRORS = """
An error is a JSON object. `error` says what went wrong, `hint` what to do, and `code` is a stable word for programs.
`lines`, if present, holds commands or configuration lines that the hint refers to. `reason`, if present, narrows the code down:
it is `subnet-overlap` if a subnet is taken, and `host` then names the host whose route has that subnet, if any.
`unchanged` is true if meshd confirms that the request has changed nothing, and `partial` if it may have made changes although it failed.
With the code `unconfirmed`, the change is stored, but a host
has [not confirmed it](../operation/operate.md#when-a-host-does-not-confirm-a-change).

The code decides the HTTP status; any other code has status 500.
"""


def description() -> str:
    return json.dumps(openapi.build_openapi_document(ALL_ROUTES), indent=1) + "\n"


def page() -> str:
    rows = []
    for path, operations in openapi.build_openapi_document(ALL_ROUTES)["paths"].items():
        for method, operation in operations.items():
            query = [each["name"] for each in operation.get("parameters", ()) if each["in"] == "query"]
            text = f"{operation['summary']} {operation.get('description', '')}"
            who = "root" if operation.get("x-needs-root") else ""
            rows.append((code(f"{method.upper()} {path}"), who, text, code(*query)))
    return document(
        "HTTP API reference",
        "the daemon's route table",
        INTRODUCTION,
        "## Routes",
        table(("Route", "Needs", "Purpose", "Query parameters"), rows),
        "## Errors",
        ERRORS,
        table(("Code", "Status"), [(code(word), str(status)) for word, status in errors.STATUS.items()]),
    )
