"""The web UI's HTTP server and routes: pages as HTML and server-sent events, actions on runs, and static files."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache, partial
from gzip import compress
from pathlib import Path
from urllib.parse import parse_qsl, quote

import msgspec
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
from ripieno.orchestrator.errors import RipienoError
from ripieno.orchestrator.runs.client.controller_client import Client
from ripieno.orchestrator.runs.client.credentials_file import ControllerUnreachable
from ripieno.orchestrator.runs.client.errors import Refused, TooManyRequests
from ripieno.orchestrator.runs.client.web_ui_calls import UiClient
from ripieno.orchestrator.runs.html_report.html_templates import HERE as REPORT
from ripieno.orchestrator.runs.web_ui.blocks import Heading, PageContent, SignIn
from ripieno.orchestrator.runs.web_ui.event_stream import stream_events
from ripieno.orchestrator.runs.web_ui.page_url import link_run
from ripieno.orchestrator.runs.web_ui.rendering import PAGES, TEMPLATES, View, render_content, render_error, render_view
from ripieno.orchestrator.runs.web_ui.run_data_cache import Source
from ripieno.orchestrator.runs.web_ui.security import Authenticator, SecurityMiddleware, is_local

WILDCARD_HOSTS = ("0.0.0.0", "::")

SHUTDOWN_GRACE_S = 1
"""Shutdown grace period for open responses. Event streams never end by themselves."""

TOKEN_COOKIE = "ripieno-token"
"""Name of the cookie that holds the user's token."""

UI = Path(__file__).parent
PLOTLY, CACHE_S = "plotly.js", 24 * 3600
FILES = {"page.css": REPORT, "page.js": REPORT, PLOTLY: REPORT, "live.css": UI, "live.js": UI, "icon.svg": UI}
MEDIA_TYPES = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}


def serve(
    address: Address,
    source: Source,
    certificate: Path | None,
    notify: Callable[[str], None],
) -> None:
    """Serve until Ctrl-C. Sign-in is required unless the address is a loopback address.

    Args:
        certificate: PEM file with the certificate and key, or None for plain HTTP.
        notify: Callback that receives the server's URL.

    Raises:
        OSError: The address cannot be bound.
    """
    authenticator = None if is_local(address.host) else Authenticator(source.state)
    config = uvicorn.Config(
        create_app(source, authenticator),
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
            *(Route(path, endpoints.show_page) for path in PAGES),
            Route("/runs/{run}", endpoints.show_page),
            Route("/runs/{run}/{what}", endpoints.act_on_run, methods=["POST"]),
            Route("/sign-in", endpoints.sign_in, methods=["POST"]),
            Route("/sign-out", _sign_out, methods=["POST"]),
            Route("/{name}", _serve_asset),
        ],
        middleware=[Middleware(SecurityMiddleware, local=authenticator is None)],
        exception_handlers={RipienoError: endpoints.show_error, 404: endpoints.show_error},
    )


class _Endpoints:
    """The request handlers that need the data source or the signed-in user."""

    def __init__(self, source: Source, authenticator: Authenticator | None) -> None:
        self._source, self._authenticator = source, authenticator

    async def show_page(self, request: Request) -> Response:
        await run_in_threadpool(self._get_client, request)
        if "text/event-stream" in request.headers.get("accept", ""):
            return StreamingResponse(stream_events(partial(self._read_view, request)), media_type="text/event-stream")
        return self._respond(request, await run_in_threadpool(self._read_view, request, False))

    async def act_on_run(self, request: Request) -> Response:
        client, run = await run_in_threadpool(self._get_client, request), request.path_params["run"]
        number = await _read_form_field(request, "number")
        await run_in_threadpool(_send_action, client, run, request.path_params["what"], number)
        return RedirectResponse(link_run(run), status_code=303)

    async def sign_in(self, request: Request) -> Response:
        token, target = await _read_form_field(request, "token"), await _read_form_field(request, "target")
        if self._authenticator is not None and await run_in_threadpool(self._authenticator.client, token) is None:
            return self._ask_for_token(request, str(NotSignedIn()), target)
        response = RedirectResponse(target if re.match(r"/[a-z?]", target) else "/", status_code=303)  # only our pages
        response.set_cookie(TOKEN_COOKIE, token, httponly=True, samesite="strict", secure=request.url.scheme == "https")
        return response

    async def show_error(self, request: Request, error: Exception) -> Response:
        if isinstance(error, NotSignedIn):
            hint = "Paste the token from your access file, which an operator makes with `ripieno access USER`."
            return self._ask_for_token(request, hint, _get_url(request) if request.method == "GET" else "/")
        if isinstance(error, HTTPException):
            return self._respond(request, render_error("There is no page at this address.", 404))
        return self._respond(request, render_error(str(error), get_http_status(error)))

    def _ask_for_token(self, request: Request, message: str, target: str) -> Response:
        view = render_content(PageContent({"heading": Heading("Sign in", [message]), "form": SignIn(target)}))
        return self._respond(request, msgspec.structs.replace(view, status=401))

    def _read_view(self, request: Request, with_charts: bool) -> View:
        try:
            client = self._get_client(request)
            if self._source.is_remote:
                return msgspec.json.decode(client.fetch_page(_get_url(request), with_charts), type=View)
        except RipienoError as error:
            return render_error(str(error), get_http_status(error))
        return render_view(self._source, _get_url(request), with_charts)

    def _respond(self, request: Request, view: View) -> Response:
        origin = "remote controller" if self._source.is_remote else f"state folder: {self._source.state}"
        html = TEMPLATES.get_template("live.html").render(
            view=view,
            path=request.url.path if request.url.path in ("/queue", "/cluster") else "/",
            origin=origin if view.status == 200 else "",
            is_signed_in=self._authenticator is not None and view.status == 200,
        )
        return HTMLResponse(html, view.status)

    def _get_client(self, request: Request) -> UiClient:
        if self._authenticator is None:
            return self._source.client
        if (client := self._authenticator.client(request.cookies.get(TOKEN_COOKIE, ""))) is None:
            raise NotSignedIn
        return client


def _get_url(request: Request) -> str:
    query = request.scope["query_string"].decode(errors="replace")
    return quote(request.scope["path"]) + (f"?{query}" if query else "")


async def _sign_out(_: Request) -> Response:
    response = RedirectResponse("/", status_code=303)
    response.delete_cookie(TOKEN_COOKIE)
    return response


def _serve_asset(request: Request) -> Response:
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
        case "priority" if re.fullmatch(r"-?\d{1,9}", number):
            client.priority(run, int(number))
        case _:
            raise HTTPException(404)


@cache
def _compress_asset(name: str) -> bytes:
    if name == PLOTLY:
        from plotly.offline import get_plotlyjs

        return compress(str(get_plotlyjs()).encode(), compresslevel=3)
    return compress((FILES[name] / name).read_bytes())
