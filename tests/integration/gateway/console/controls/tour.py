"""Uses the controls of one page, and keeps the list of those that nobody has used."""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from playwright.sync_api import Download, Locator, Page, Route

from tests.integration.gateway.console.pages import Gateway
from tests.rigs.gateway import Answer
from tests.rigs.waiting import wait_for

#: Returns a true value as soon as a control has done its job.
Effect = Callable[[], object]
#: The tour of each page, by the name that watcher.js gives to the page.
TOURS: dict[str, Callable[["Tour"], None]] = {}


def tour_of(page: str) -> Callable[[Callable[["Tour"], None]], Callable[["Tour"], None]]:
    return lambda function: TOURS.setdefault(page, function)


class Tour:
    """An operator in an empty project."""

    def __init__(self, page: Page, gateway: Gateway, token: str, project: str) -> None:
        self.page = page
        self.gateway = gateway
        self.token = token
        self.project = project
        self.seen: set[tuple[str, str]] = set()
        self.used: set[tuple[str, str]] = set()
        #: What the browser has done since the last use of a control.
        self.urls: list[str] = []
        self.downloads: list[Download] = []
        page.expose_function("onControl", lambda *key: self.seen.add(key))
        page.add_init_script(path=Path(__file__).with_name("watcher.js"))
        page.context.on("request", lambda it: self.urls.append(it.url))
        page.on("download", lambda it: self.downloads.append(it))

    # The cluster, without the browser

    def request(self, method: str, path: str, body: Any = None, project: str = "") -> Answer:
        project = project or self.project
        headers = {"authorization": f"Bearer {self.token}", "prism-project": project}
        return self.gateway.client.request(method, f"/v1/{path}", body, headers)

    def call(self, method: str, path: str, body: Any = None, project: str = "") -> Any:
        answer = self.request(method, path, body, project)
        assert answer.status == 200, answer.body
        return answer.json

    def create(self, name: str, **spec: Any) -> str:
        """Create a sandbox, and return its path in the API and in the console."""
        body = {"name": name, "spec": spec, "waitUntil": "WAIT_UNTIL_READY"}
        return f"sandboxes/{self.call('POST', 'sandboxes', body)['id']}"

    def run(self, sandbox: str, script: str, **options: Any) -> str:
        """Run a script, and return the id of its command."""
        answer = self.request("POST", f"{sandbox}/execs", {"argv": ["sh", "-c", script], **options})
        assert answer.status == 200, answer.body
        return str(re.findall(r'"execId": ?"(.+?)"', answer.body.decode())[0])

    # Effects

    def has(self, path: str, **fields: Any) -> Effect:
        """The API has an object with at least these fields."""

        def look() -> bool:
            answer = self.request("GET", path)
            return answer.status == 200 and _contains(answer.json, fields)

        return look

    def lists(self, path: str, **fields: Any) -> Effect:
        items = path.rpartition("/")[2]
        return lambda: any(_contains(it, fields) for it in self.call("GET", path).get(items, []))

    def is_in(self, sandbox: str, state: str) -> Effect:
        return self.has(sandbox, state=f"SANDBOX_STATE_{state}")

    def has_file(self, sandbox: str, name: str, contents: bytes) -> Effect:
        path = f"{sandbox}/files?path=/workspace/{name}"
        return lambda: self.request("GET", path).body == contents

    def shows(self, text: str | re.Pattern[str], selector: str = "body") -> Effect:
        return self.page.locator(selector).filter(has_text=text, visible=True).count

    def has_copied(self, text: str) -> Effect:
        return lambda: self.page.evaluate("navigator.clipboard.readText()") == text

    def has_downloaded(self, part: bytes) -> Effect:
        return lambda: any(part in it.path().read_bytes() for it in self.downloads)

    # The browser

    def open(self, path: str, *, refused: str = "") -> None:
        """Open a page. Requests that match `refused` fail at first, and "Try again" must help."""
        if refused:
            self.page.add_init_script(f"window.refused = new RegExp({json.dumps(refused)})")
        self.page.goto(f"/#/{path}{'&' if '?' in path else '?'}project={self.project}")
        if refused:
            self.use("Try again", no(self.shows("The test refuses")))

    def wait(self, what: str, effect: Effect) -> None:
        def look() -> object:
            self.page.wait_for_timeout(0)  # Playwright handles events only during its calls
            return effect()

        wait_for(what, look)

    def use(
        self,
        control: str | Locator,
        effect: Effect,
        *,
        menu: str = "",
        act: Callable[[Locator], object] = Locator.click,
    ) -> None:
        """Use a control, or the button with this name. The effect must be false until then."""
        scope = self.page.locator("body")
        if menu:
            summary = self.page.get_by_label(re.compile(f"^(Actions for )?{re.escape(menu)}$"))
            scope = self.page.locator(".menu[open]").filter(has=summary)
            self.use(summary, scope.count)
        if isinstance(control, str):
            by_role = (scope.get_by_role(it, name=control, exact=True) for it in ("button", "link"))
            control = Locator.or_(*by_role).first
        key = tuple(control.evaluate("identify"))
        self.urls.clear()
        self.downloads.clear()
        assert not effect(), f"the check of {key} would pass without the control"
        act(control)
        self.wait(f"the effect of {key}", effect)
        self.used.add(key)

    def choose(self, label: str, option: str, effect: Effect) -> None:
        select = self.page.get_by_role("combobox", name=re.compile(f"^{label}"))
        self.use(select, effect, act=lambda it: it.select_option(option))

    def tick(self, label: str, effect: Effect) -> None:
        self.use(self.page.get_by_role("checkbox", name=label, exact=True), effect)

    def submit(
        self,
        opener: str,
        action: str,
        effect: Effect,
        fields: Mapping[str, str | bool | Path] = {},
        *,
        menu: str = "",
    ) -> None:
        """Fill a dialog twice. Cancel must change nothing, and the action must have the effect."""
        dialog = self.page.get_by_role("dialog")
        for button, result in (("Cancel", no(dialog.count)), (action, effect)):
            self.use(opener, dialog.count, menu=menu)
            opened = dialog.element_handle()
            for summary in dialog.locator("summary").all():
                self.use(summary, dialog.locator("details[open]").count)
            for label, value in fields.items():
                _fill(dialog.get_by_label(re.compile(rf"^\s*{re.escape(label)}$")), value)
            self.use(dialog.get_by_role("button", name=button, exact=True), result)
            opened.wait_for_element_state("hidden")

    @contextmanager
    def holding(self, pattern: str) -> Iterator[list[Route]]:
        """Keep requests from the gateway, and yield their list."""
        held: list[Route] = []
        self.page.route(re.compile(pattern), lambda route: held.append(route))
        yield held
        for route in held:
            route.abort()
        self.page.unroute(re.compile(pattern))


def no(effect: Effect) -> Effect:
    return lambda: not effect()


def both(*effects: Effect) -> Effect:
    return lambda: all(each() for each in effects)


def _contains(found: Any, wanted: Any) -> bool:
    if isinstance(wanted, dict):
        return isinstance(found, dict) and all(_contains(found.get(k), wanted[k]) for k in wanted)
    return bool(found == wanted)


def _fill(field: Locator, value: str | bool | Path) -> None:
    if isinstance(value, bool):
        field.set_checked(value)
    elif isinstance(value, Path):
        field.set_input_files(value)
    elif field.evaluate("it => it.tagName") == "SELECT":
        field.select_option(value)
    else:
        field.fill(value)
