"""HTTP routes: pages as HTML and server-sent events, actions on runs, and static files."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from gzip import compress
from pathlib import Path
from urllib.parse import parse_qsl

from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response, StreamingResponse
from starlette.routing import Route

from ripieno.orchestrator.client.access_file import NobodyServes
from ripieno.orchestrator.client.client import Client
from ripieno.orchestrator.client.errors import Refused, TooManyRequests
from ripieno.orchestrator.errors import RipienoError
from ripieno.orchestrator.html_report.html_templates import HERE as REPORT
from ripieno.orchestrator.ui.auth import Authenticator
from ripieno.orchestrator.ui.data_source import Source
from ripieno.orchestrator.ui.pages import NoSuchPage, OverviewPage, Page, RunPage
from ripieno.orchestrator.ui.rendering import render_html, render_message_page, stream_events
from ripieno.orchestrator.ui.security import SecurityMiddleware

MOST_OVER, ALL = 100, 1_000_000
TOKEN_COOKIE = "ripieno-token"
"""Name of the cookie that holds the user's token."""

OWN = Path(__file__).parent
PLOTLY, KEPT_S = "plotly.js", 24 * 3600
FILES = {"page.css": REPORT, "page.js": REPORT, PLOTLY: REPORT, "live.css": OWN, "live.js": OWN, "icon.svg": OWN}
MEDIA_TYPES = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}


class NotSignedIn(RipienoError):
    """The request has no valid token."""

    def __str__(self) -> str:
        return "The token is missing or invalid. Use the token in the access file that `ripieno access USER` prints."


def create_app(source: Source, authenticator: Authenticator | None = None) -> Starlette:
    """Create the application. `visitors=None` disables sign-in, for a server that listens only on loopback."""
    local_client = Client(source.state)

    def client_of(request: Request) -> Client:
        if authenticator is None:
            return local_client
        if (client := authenticator.client(request.cookies.get(TOKEN_COOKIE, ""))) is None:
            raise NotSignedIn
        return client

    async def shown(request: Request, make: Callable[[Client], Page]) -> Response:
        page = make(await run_in_threadpool(client_of, request))
        if "text/event-stream" in request.headers.get("accept", ""):
            return StreamingResponse(stream_events(page), media_type="text/event-stream")
        return HTMLResponse(await run_in_threadpool(render_html, page, source.state))

    async def all_runs(request: Request) -> Response:
        limit = ALL if "all" in request.query_params else MOST_OVER
        return await shown(request, lambda client: OverviewPage(source, client, limit))

    async def one_run(request: Request) -> Response:
        return await shown(request, lambda client: RunPage(source, client, request.path_params["run"]))

    async def ask(request: Request) -> Response:
        client, run = await run_in_threadpool(client_of, request), request.path_params["run"]
        await run_in_threadpool(
            _send_action, client, run, request.path_params["what"], await _read_form_field(request, "number")
        )
        return RedirectResponse(request.url_for("one_run", run=run).path, status_code=303)

    async def sign_in(request: Request) -> Response:
        token = await _read_form_field(request, "token")
        if authenticator is not None and await run_in_threadpool(authenticator.client, token) is None:
            raise NotSignedIn
        response = RedirectResponse("/", status_code=303)
        response.set_cookie(TOKEN_COOKIE, token, httponly=True, samesite="strict", secure=request.url.scheme == "https")
        return response

    async def file(request: Request) -> Response:
        if (name := request.path_params["name"]) not in FILES:
            raise HTTPException(404)
        headers = {"Content-Encoding": "gzip", "Cache-Control": f"private, max-age={KEPT_S if name == PLOTLY else 0}"}
        return Response(_compress_asset(name), media_type=MEDIA_TYPES[Path(name).suffix], headers=headers)

    async def refused(request: Request, error: Exception) -> Response:
        return HTMLResponse(
            render_message_page(str(error), source.state, signs_in=isinstance(error, NotSignedIn)),
            get_http_status(error),
        )

    return Starlette(
        routes=[
            Route("/", all_runs),
            Route("/runs/{run}", one_run),
            Route("/runs/{run}/{what}", ask, methods=["POST"]),
            Route("/sign-in", sign_in, methods=["POST"]),
            Route("/{name}", file),
        ],
        middleware=[Middleware(SecurityMiddleware, local=authenticator is None)],
        exception_handlers={RipienoError: refused},
    )


async def _read_form_field(request: Request, name: str) -> str:
    """Return a field of the submitted form, or ""."""
    fields = dict(parse_qsl((await request.body()).decode(errors="replace")))
    return fields.get(name, "").strip()


def get_http_status(error: Exception) -> int:
    """Return the HTTP status code for an error."""
    match error:
        case NotSignedIn():
            return 401
        case NoSuchPage():
            return 404
        case TooManyRequests():
            return 429
        case NobodyServes():
            return 503
    return 409 if isinstance(error, Refused) else 500


def _send_action(client: Client, run: str, action: str, number: str) -> None:
    """Send an action on a run to the controller. Raises Refused or NobodyServes."""
    match action:
        case "pause" | "resume" | "cancel":
            getattr(client, action)(run)
        case "priority" if number.removeprefix("-").isdecimal():
            client.priority(run, int(number))
        case _:
            raise HTTPException(404)


@cache
def _compress_asset(name: str) -> bytes:
    if name == PLOTLY:
        from plotly.offline import get_plotlyjs

        return compress(str(get_plotlyjs()).encode())
    return compress((FILES[name] / name).read_bytes())
