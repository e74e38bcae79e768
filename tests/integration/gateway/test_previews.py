"""A signed URL in the iframe of a product on another site, in a real browser."""

import asyncio
import contextlib
import dataclasses
import ssl
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Frame, Page, async_playwright, expect
from prism.access.v1 import access_pb2

from prism_client.aio.connection import Connection
from prism_client.aio.operations.lifecycle import create_sandbox
from prism_client.aio.sandbox import AsyncSandbox
from prism_client.config import load_config
from tests.rigs.browser import CHROMIUM, chromium
from tests.rigs.cluster import Cluster
from tests.rigs.gateway import run_gateway
from tests.rigs.programs import run_program
from tests.rigs.tokens import create
from tests.rigs.waiting import WAIT_S

pytestmark = [pytest.mark.asyncio(loop_scope="module"), chromium]

SERVER = Path(__file__).with_name("preview_server.py").read_text()
PORT = 8000
WAIT_MS = WAIT_S * 1000
#: Makes each kind of request to the preview, and waits for all answers.
_FORGE = """async (url) => {
  const add = (tag, fields) =>
    document.body.appendChild(Object.assign(document.createElement(tag), fields));
  const ended = (it) => new Promise((done) => { it.onload = it.onerror = it.onopen = done });
  await fetch(url, {method: "POST", mode: "no-cors", credentials: "include"}).catch(() => {});
  await ended(add("img", {src: url}));
  await ended(add("script", {src: url}));
  await ended(new WebSocket(url.replace("http", "ws")));
  const posted = ended(add("iframe", {name: "target"}));
  add("form", {method: "POST", action: url, target: "target"}).submit();
  await posted;
  await ended(add("iframe", {src: url}));
}"""


@dataclass
class Setup:
    """A sandbox with a web server, and the ways to it.

    Attributes:
        urls: The URL of its port without a ticket, by the way to the gateway.
        site_port: Serves an empty page for each host.
    """

    sandbox: AsyncSandbox
    urls: dict[str, str]
    site_port: int

    async def signed(self, way: str) -> str:
        ticket = (await self.sandbox.url(PORT)).partition("?prism-ticket=")[2]
        return self.urls[way] + (f"~{ticket}/" if way == "path" else f"?prism-ticket={ticket}")

    def site(self, name: str) -> str:
        return f"http://{name}.test:{self.site_port}/"


async def _serve_empty_page(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n<h1>Another site</h1>")
        await writer.drain()


async def _pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy a stream, and mark each request in it as a proxy with TLS does."""
    line_end = b" HTTP/1.1\r\n"
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data.replace(line_end, line_end + b"X-Forwarded-Proto: https\r\n"))


async def _start_tls_proxy(directory: Path, gateway_port: str) -> asyncio.Server:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers, requests = await asyncio.open_connection("127.0.0.1", gateway_port)
        await asyncio.gather(_pass_on(reader, requests), _pass_on(answers, writer))

    files = (directory / "cert.pem", directory / "key.pem")
    make = ("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=previews")
    run_program(*make, "-out", files[0], "-keyout", files[1])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*files)
    return await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def setup(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Setup]:
    directory = tmp_path_factory.mktemp("cluster")
    async with Cluster(directory, agents=["one"]) as cluster, contextlib.AsyncExitStack() as stack:
        (node,) = cluster.nodes
        token = create(node, "operator", access_pb2.ROLE_OPERATOR)
        config = load_config(node.api, token=token)
        connection = Connection(dataclasses.replace(config, gateway="http://localhost:8080"))
        stack.push_async_callback(connection.close)
        sandbox = AsyncSandbox(*await create_sandbox(connection, "host", {}))
        stack.push_async_callback(sandbox.delete)
        await sandbox.files.write("/tmp/server.py", SERVER)
        await sandbox.start_exec(["python3", "/tmp/server.py", str(PORT)])
        async with sandbox.forward(PORT):
            pass
        ports = {}
        for domain in ("localhost", "previews.test"):
            gateway = stack.enter_context(run_gateway(node.api, f"--domain={domain}", token=token))
            ports[domain] = gateway.address.rpartition(":")[2]
        proxy = await stack.enter_async_context(
            await _start_tls_proxy(directory, ports["previews.test"])
        )
        sites = await stack.enter_async_context(
            await asyncio.start_server(_serve_empty_page, "127.0.0.1", 0)
        )
        host = f"{PORT}-{sandbox.id}"
        urls = {
            "localhost": f"http://{host}.localhost:{ports['localhost']}/",
            "tls": f"https://{host}.previews.test:{proxy.sockets[0].getsockname()[1]}/",
            "plain": f"http://{host}.previews.test:{ports['previews.test']}/",
            "path": f"http://previews.test:{ports['previews.test']}/ports/{sandbox.id}/{PORT}/",
        }
        yield Setup(sandbox, urls, sites.sockets[0].getsockname()[1])


@pytest_asyncio.fixture(loop_scope="module")
async def page(setup: Setup, tmp_path: Path) -> AsyncIterator[Page]:
    """The product, in a browser that blocks third-party cookies and reaches only this machine."""
    hosts = "MAP *.test 127.0.0.1, MAP *.localhost 127.0.0.1, MAP * ~NOTFOUND"
    flags = [
        "--disable-background-networking",
        "--test-third-party-cookie-phaseout",
        f"--host-resolver-rules={hosts}",
    ]
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=flags)
        page = await browser.new_page(ignore_https_errors=True)
        page.set_default_timeout(WAIT_MS)
        await page.goto(setup.site("product"))
        yield page
        await page.screenshot(path=tmp_path / "last.png")
        await browser.close()


async def _embed(page: Page, url: str) -> Frame:
    script = """(src) => new Promise((done) => {
      const frame = Object.assign(document.createElement("iframe"), {src, width: 600, height: 300});
      frame.onload = () => done(frame);
      document.body.append(frame);
    })"""
    element = (await page.evaluate_handle(script, url)).as_element()
    assert element is not None
    frame = await element.content_frame()
    assert frame is not None
    return frame


async def _see(frame: Frame, *texts: str) -> None:
    for text in texts:
        await expect(frame.locator("body")).to_contain_text(text, timeout=WAIT_MS)


@pytest.mark.parametrize("way", ["localhost", "tls", "path"])
async def test_a_preview_works_in_an_iframe(setup: Setup, page: Page, way: str) -> None:
    frame = await _embed(page, await setup.signed(way) + "#route")
    await _see(frame, "POST works", "WebSocket works")
    assert frame.url.endswith("/#route")
    await frame.get_by_text("Second page").click()
    await expect(frame.get_by_role("heading")).to_have_text("Second", timeout=WAIT_MS)
    await frame.evaluate("history.back()")
    await _see(frame, "POST works", "WebSocket works")


@pytest.mark.parametrize("way", ["localhost", "tls"])
async def test_other_sites_cannot_use_an_embedded_preview(
    setup: Setup, page: Page, way: str
) -> None:
    await _see(await _embed(page, await setup.signed(way)), "WebSocket works")
    forged = f"{setup.urls[way]}forged"
    # The browser sends the cookie for all frames in the product's page.
    await (await _embed(page, setup.site("neighbor"))).evaluate(_FORGE, forged)
    await page.goto(setup.site("stranger"))
    await page.evaluate(_FORGE, forged)
    paths = (await setup.sandbox.exec("cat /tmp/paths")).stdout
    assert "/socket" in paths
    assert "forged" not in paths


async def test_an_iframe_that_gets_no_cookie_shows_the_error(setup: Setup, page: Page) -> None:
    await _see(await _embed(page, await setup.signed("plain")), "that URL needs HTTPS")
