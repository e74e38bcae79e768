"""`prismctl console` gives a link only to a gateway that answers."""

from pathlib import Path

from tests.cli.runners import Run, StartTerminal, WebServer


def test_link_has_the_token_and_the_project(inline: Run, web_server: WebServer) -> None:
    def link(**env: str) -> str:
        return inline("console", env={"PRISM_GATEWAY": web_server.url, **env}).stdout.decode()

    assert link(PRISM_TOKEN="prism_x") == f"{web_server.url}/#token=prism_x\n"
    assert link(PRISM_PROJECT="evals") == f"{web_server.url}/#/?project=evals\n"
    # A gateway without a cluster gets a link too.
    web_server.status = 503
    detail = b'{"@type":"type.googleapis.com/google.rpc.ErrorInfo"}'
    web_server.body = b'{"error":{"details":[%s]}}' % detail
    assert link(PRISM_TOKEN="prism_x", PRISM_PROJECT="a").endswith("/#token=prism_x&project=a\n")


def test_only_a_gateway_gets_a_link(inline: Run, web_server: WebServer) -> None:
    web_server.body = b"<h1>It works!</h1>"
    for url, error in (
        (web_server.url, b"is not a gateway of Prism: start one with `prism-gateway`"),
        ("http://127.0.0.1:9", b"no gateway answers at http://127.0.0.1:9/"),
    ):
        result = inline("console", env={"PRISM_GATEWAY": url, "PRISM_TOKEN": "prism_x"}, status=1)
        assert result.stdout == b""
        assert error in result.stderr


def test_the_browser_gets_the_token_in_a_private_file_and_not_as_an_argument(
    start_terminal: StartTerminal,
    environment: dict[str, str],
    web_server: WebServer,
    tmp_path: Path,
) -> None:
    environment.update(
        PRISM_GATEWAY=web_server.url, PRISM_TOKEN="prism_x", DISPLAY=":9", BROWSER="echo open %s"
    )
    session = start_terminal("console")
    session.wait_for_output(b"open file://")
    assert session.wait_for_exit() == 0
    (page,) = tmp_path.rglob("*.html")
    assert "#token=prism_x" in page.read_text()
    assert page.stat().st_mode & 0o077 == 0
