"""The web UI's HTTP server and routes: pages as HTML and server-sent events, actions on runs, and static files."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from gzip import compress
from pathlib import Path
from urllib.parse import parse_qsl

import uvicorn
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response, StreamingResponse
from starlette.routing import Route

from ripieno.cluster.gpu_count_and_ip import get_host_address
from ripieno.cluster.worker_connections import Address
from ripieno.orchestrator.client.controller_client import Client
from ripieno.orchestrator.client.credentials_file import ControllerUnreachable
from ripieno.orchestrator.client.errors import Refused, TooManyRequests
from ripieno.orchestrator.errors import RipienoError
from ripieno.orchestrator.html_report.html_templates import HERE as REPORT
from ripieno.orchestrator.ui.pages import NoSuchPage, OverviewPage, Page, RunPage
from ripieno.orchestrator.ui.rendering import render_html, render_message_page, stream_events
from ripieno.orchestrator.ui.run_data_cache import Source
from ripieno.orchestrator.ui.security import Authenticator, SecurityMiddleware, is_local

WILDCARD_HOSTS = ("0.0.0.0", "::")

SHUTDOWN_GRACE_S = 1
"""Shutdown grace period for open responses. Event streams never end by themselves."""

MAX_FINISHED_SHOWN, ALL = 100, 1_000_000
TOKEN_COOKIE = "ripieno-token"
"""Name of the cookie that holds the user's token."""

UI = Path(__file__).parent
PLOTLY, CACHE_S = "plotly.js", 24 * 3600
FILES = {"page.css": REPORT, "page.js": REPORT, PLOTLY: REPORT, "live.css": UI, "live.js": UI, "icon.svg": UI}
MEDIA_TYPES = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}


def serve(
    address: Address,
    state: Path,
    describe_run: Callable[[Path], str],
    certificate: Path | None,
    notify: Callable[[str], None],
) -> None:
    """Serve until Ctrl-C. Sign-in is required unless the address is a loopback address.

    Args:
        describe_run: Function that returns the output of `ripieno show` for a run's folder.
        certificate: PEM file with the certificate and key, or None for plain HTTP.
        notify: Callback that receives the server's URL.

    Raises:
        OSError: The address cannot be bound.
    """
    authenticator = None if is_local(address.host) else Authenticator(state)
    config = uvicorn.Config(
        create_app(Source(state, describe_run), authenticator),
        log_level="error",
        server_header=False,
        timeout_graceful_shutdown=SHUTDOWN_GRACE_S,
        ssl_certfile=certificate,
    )
    with address.listen() as listening:
        host = get_host_address() if address.host in WILDCARD_HOSTS else address.host
        bound = Address(host, listening.getsockname()[1])
        notify(f"{'https' if certificate else 'http'}://{bound}")
        uvicorn.Server(config).run([listening])


class NotSignedIn(RipienoError):
    """The request has no valid token."""

    def __str__(self) -> str:
        return "The token is missing or invalid. Copy it from your access file (made by `ripieno access USER`)."


def create_app(source: Source, authenticator: Authenticator | None = None) -> Starlette:
    """Create the application. Without an authenticator nobody signs in, for a server that listens only on loopback."""
    endpoints = _Endpoints(source, authenticator)
    return Starlette(
        routes=[
            Route("/", endpoints.show_overview),
            Route("/runs/{run}", endpoints.show_run),
            Route("/runs/{run}/{what}", endpoints.act_on_run, methods=["POST"]),
            Route("/sign-in", endpoints.sign_in, methods=["POST"]),
            Route("/{name}", _serve_asset),
        ],
        middleware=[Middleware(SecurityMiddleware, local=authenticator is None)],
        exception_handlers={RipienoError: endpoints.show_error},
    )


class _Endpoints:
    """The request handlers that need the data source or the signed-in user."""

    def __init__(self, source: Source, authenticator: Authenticator | None) -> None:
        self._source, self._authenticator = source, authenticator
        self._local_client = Client(source.state)

    async def show_overview(self, request: Request) -> Response:
        limit = ALL if "all" in request.query_params else MAX_FINISHED_SHOWN
        return await self._show(request, lambda client: OverviewPage(self._source, client, limit))

    async def show_run(self, request: Request) -> Response:
        return await self._show(request, lambda client: RunPage(self._source, client, request.path_params["run"]))

    async def act_on_run(self, request: Request) -> Response:
        client, run = await run_in_threadpool(self._get_client, request), request.path_params["run"]
        number = await _read_form_field(request, "number")
        await run_in_threadpool(_send_action, client, run, request.path_params["what"], number)
        return RedirectResponse(request.url_for("show_run", run=run).path, status_code=303)

    async def sign_in(self, request: Request) -> Response:
        token = await _read_form_field(request, "token")
        if self._authenticator is not None and await run_in_threadpool(self._authenticator.client, token) is None:
            raise NotSignedIn
        response = RedirectResponse("/", status_code=303)
        response.set_cookie(TOKEN_COOKIE, token, httponly=True, samesite="strict", secure=request.url.scheme == "https")
        return response

    async def show_error(self, request: Request, error: Exception) -> Response:
        html = render_message_page(str(error), self._source.state, signs_in=isinstance(error, NotSignedIn))
        return HTMLResponse(html, get_http_status(error))

    async def _show(self, request: Request, make_page: Callable[[Client], Page]) -> Response:
        page = make_page(await run_in_threadpool(self._get_client, request))
        if "text/event-stream" in request.headers.get("accept", ""):
            return StreamingResponse(stream_events(page), media_type="text/event-stream")
        return HTMLResponse(await run_in_threadpool(render_html, page, self._source.state))

    def _get_client(self, request: Request) -> Client:
        if self._authenticator is None:
            return self._local_client
        if (client := self._authenticator.client(request.cookies.get(TOKEN_COOKIE, ""))) is None:
            raise NotSignedIn
        return client


async def _serve_asset(request: Request) -> Response:
    if (name := request.path_params["name"]) not in FILES:
        raise HTTPException(404)
    headers = {"Content-Encoding": "gzip", "Cache-Control": f"private, max-age={CACHE_S if name == PLOTLY else 0}"}
    return Response(_compress_asset(name), media_type=MEDIA_TYPES[Path(name).suffix], headers=headers)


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
        case ControllerUnreachable():
            return 503
    return 409 if isinstance(error, Refused) else 500


def _send_action(client: Client, run: str, action: str, number: str) -> None:
    """Send an action on a run to the controller. Raises Refused or ControllerUnreachable."""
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
